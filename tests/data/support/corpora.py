"""Reads a corpus with the functions that `data.prepare` calls."""

from jaxlab.data import corpora
from jaxlab.data.documents import ReadOptions, read_file
from jaxlab.data.report import Report


def read_corpus(corpus, report=None, columns=(), **options):
    """Returns the documents of all splits; `options` are those of `ReadOptions`."""
    report = Report() if report is None else report
    read_options = ReadOptions(columns=tuple(columns), **options)
    documents = []
    for file in corpora.list_files(corpora.find_corpus(str(corpus))):
        documents += read_file(file, read_options, report)
    if not documents:
        raise corpora.empty_error(str(corpus), report)
    return documents
