"""The tool with which agents search online, and store what they may cite.

Each call's findings are kept in `library/searches/`, where a replay reads them.
"""

import hashlib
import re
import unicodedata
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypedDict

from jaxlab.research.literature import ingest, services
from jaxlab.research.literature.services import Work
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Context, Result, Tool, tool
from jaxlab.research.types import ToolError
from jaxlab.system import logs

logger = logs.get_logger(__name__)
NOTE_CHARS = 600
"""Length of the abstracts in a result; `library/KEY.md` has all of each."""
MAX_AUTHORS = 20


class Hit(TypedDict):
    """A search result: an `ingest.Reference`, and its citations if they are known."""

    key: str
    title: str
    bibtex: str
    note: str
    citations: int | None


class Findings(TypedDict):
    """The results of a search, and a line for each service or entry that failed."""

    hits: list[Hit]
    failures: list[str]


def make_search_tool(search: Callable[[str], str] | None) -> Tool:
    """Returns the tool; a plug-in's `search`, from a query to BibTeX, replaces ours."""
    clients = [services.Client(service) for service in services.SERVICES]

    @tool("idempotent")
    def search_literature(context: Context, query: str, page: int = 1) -> Result:
        """Searches the literature online, and returns keys that can be cited.

        Each work's whole abstract is stored as library/KEY.md.

        Args:
            query: a few keywords or "quoted phrases", which leave this machine. OR
                between two of them accepts either.
            page: the page of results, from 1.
        """
        last_page = 1 if search else services.MAX_PAGES
        if not 1 <= page <= last_page:
            raise ToolError(f"page is {page}, but must be from 1 to {last_page}")
        path = f"library/searches/{context.call}.json"
        if "recorded" in context.options:
            findings = Workspace(Path(context.options["recorded"])).read_json(path)
        elif search:
            findings = _parse_plugin_results(search(query))
        else:
            findings = _search_services(context, clients, query, page)
        context.workspace.write_json(path, findings)
        return _make_citable(context, findings)

    return search_literature


def _parse_plugin_results(bibtex: str) -> Findings:
    references, errors = ingest.parse_bibtex(bibtex)
    return {"hits": [_to_hit(x, None) for x in references], "failures": errors}


def _search_services(
    context: Context, clients: Sequence[services.Client], query: str, page: int
) -> Findings:
    if not re.search(r"\w", query):
        raise ToolError("the query has no words")
    works: dict[str, Work] = {}
    failures = []
    for client in clients:
        try:
            results = client.search(query, page, context.poll)
        except services.SearchError as error:
            failures.append(f"{client.service.name} failed: {error}")
            logger.warning(f"warning: {failures[-1]}")
            continue
        for work in results:
            if not ingest.normalize_title(work.title):  # it could not be cited
                continue
            key = _name_key(work)
            first = works.get(key, work)
            # Semantic Scholar withholds some abstracts that arXiv has.
            works[key] = first._replace(abstract=first.abstract or work.abstract)
    if len(failures) == len(clients):
        raise ToolError("; ".join(failures))
    hits = [_to_hit(to_reference(work), work.citations) for work in works.values()]
    return {"hits": hits, "failures": failures}


def _name_key(work: Work) -> str:
    """Returns the first author and a hash of the title, which both services share.

    They may differ in the year, since a preprint precedes its publication.
    """
    surname = "".join(work.authors[:1]).rpartition(" ")[2]
    letters = re.sub(r"[^a-z]", "", unicodedata.normalize("NFKD", surname).lower())
    digest = hashlib.sha256(ingest.normalize_title(work.title).encode()).hexdigest()
    return f"{letters[:30] or 'ref'}-{digest[:6]}"


def to_reference(work: Work) -> ingest.Reference:
    """Returns a work's entry, in which a service's text cannot act as BibTeX."""
    authors = [re.sub(r",| and ", " ", name) for name in work.authors]
    if len(authors) > MAX_AUTHORS:
        authors[MAX_AUTHORS:] = ["others"]
    preprint = f"arXiv preprint arXiv:{work.arxiv}" if work.arxiv else ""
    fields = {
        "title": work.title,
        "author": " and ".join(authors),
        "year": work.year,
        "journal": work.venue or preprint,
        "doi": work.doi,
    }
    fields = {name: re.sub("[{}]", "", text) for name, text in fields.items() if text}
    kind = "article" if "journal" in fields else "misc"
    fields["abstract"] = work.abstract
    return ingest.normalize_entry(kind, _name_key(work), fields)


def _to_hit(reference: ingest.Reference, citations: int | None) -> Hit:
    return {
        "key": reference.key,
        "title": reference.title,
        "bibtex": reference.bibtex,
        "note": reference.note,
        "citations": citations,
    }


def _make_citable(context: Context, findings: Findings) -> Result:
    """Adds the hits to the study's library, and returns the tool's result."""
    refs = []
    entries: dict[str, dict[str, object]] = {}
    for hit in findings["hits"]:
        key = hit["key"]
        if not context.workspace.exists(f"library/{key}.bib"):
            reference = ingest.Reference(key, hit["title"], hit["bibtex"], hit["note"])
            refs += ingest.write_reference(context.workspace, reference)
        entries[key] = {"title": hit["title"], "note": hit["note"][:NOTE_CHARS]}
        if hit["citations"] is not None:
            entries[key]["citations"] = hit["citations"]
    value: dict[str, object] = {"entries": entries}
    if findings["failures"]:
        value["warnings"] = findings["failures"]
    return Result(value, tuple(refs))
