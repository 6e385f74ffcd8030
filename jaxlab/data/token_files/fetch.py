"""Downloads a bucket's small files ahead of their reader, several at a time."""

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

from jaxlab.data.documents import CorpusFile
from jaxlab.data.readers import wrap_read_errors
from jaxlab.storage import BucketPath

_CONCURRENT_REQUESTS = 16
_FILES_AHEAD = 4 * _CONCURRENT_REQUESTS  # one slow reply then idles no other thread
_SMALL_FILE_BYTES = 2**22


def is_small_object(file: CorpusFile) -> bool:
    """Returns whether a file is in a bucket, and small enough to download at once."""
    return isinstance(file.path, BucketPath) and file.size <= _SMALL_FILE_BYTES


def fetch_ahead(files: Iterable[CorpusFile]) -> Iterator[CorpusFile]:
    """Yields the files in order; the small objects among them open from memory."""
    pool = ThreadPoolExecutor(_CONCURRENT_REQUESTS, "jaxlab-corpus")
    try:
        yield from pool.map(_fetch, files, buffersize=_FILES_AHEAD)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _fetch(file: CorpusFile) -> CorpusFile:
    if not is_small_object(file):
        return file
    assert isinstance(file.path, BucketPath)
    with wrap_read_errors(file.path):
        return file._replace(path=file.path.fetch())
