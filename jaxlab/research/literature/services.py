"""Searches arXiv and Semantic Scholar.

Requests, limits and errors follow https://info.arxiv.org/help/api/user-manual.html,
arXiv's terms of use, and https://api.semanticscholar.org/api-docs/graph.

Only the standard library is used. The client `arxiv` 4.1 has no timeout, so it could
block a study forever, and `semanticscholar` 0.12 returns an empty response for HTTP 502
and 503.
"""

import dataclasses
import http.client
import json
import os
import re
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from typing import NamedTuple
from xml.etree import ElementTree

PAGE_SIZE = 8
MAX_PAGES = 999 // PAGE_SIZE
"""Semantic Scholar ranks no more than 1,000 results."""
ATTEMPTS = 4
TIMEOUT_SECONDS = 20.0
MAX_WAIT_SECONDS = 120.0
"""A longer Retry-After is reported, and the agents use the other service."""
MAX_BYTES = 10_000_000
"""The largest response that Semantic Scholar sends."""
_ATOM = {
    "": "http://www.w3.org/2005/Atom",
    "search": "http://a9.com/-/spec/opensearch/1.1/",
    "arxiv": "http://arxiv.org/schemas/atom",
}


class Work(NamedTuple):
    """A publication; what a service does not know is empty."""

    title: str
    authors: list[str]
    year: str
    abstract: str
    venue: str = ""
    arxiv: str = ""
    doi: str = ""
    citations: int | None = None


class SearchError(Exception):
    """A service gave no usable answer."""


class _EmptyPage(SearchError):
    """A page lacks the results that it counts, which happens to arXiv under load."""


@dataclasses.dataclass(frozen=True)
class Service:
    """A search endpoint, with its query language and its rate limit."""

    name: str
    url: str
    interval: float
    """The least number of seconds between two requests."""
    encode: Callable[[str, int], dict[str, str | int]]
    """Returns the parameters for a query, from the index of its first result."""
    parse: Callable[[bytes], list[Work]]
    key_variable: str = ""
    """The environment variable with an optional API key."""


def _encode_arxiv(query: str, start: int) -> dict[str, str | int]:
    """Requires every term of the query, or any of those that an OR joins."""
    groups: list[list[str]] = []
    follows_or = False
    for phrase in re.findall(r'"[^"]*"|[\w-]+', query):
        # Only words are sent, in lower case, so that none is read as an operator.
        words = " ".join(re.findall(r"\w+", phrase.lower()))
        if phrase in ("OR", "AND"):
            follows_or = phrase == "OR" and bool(groups)
        elif words:
            if not follows_or:
                groups.append([])
            groups[-1].append(f'all:"{words}"' if " " in words else f"all:{words}")
            follows_or = False
    terms = [x[0] if len(x) == 1 else f"({' OR '.join(x)})" for x in groups]
    return {
        "search_query": " AND ".join(terms),
        "start": start,
        "max_results": PAGE_SIZE,
        "sortBy": "relevance",
    }


def _parse_arxiv(body: bytes) -> list[Work]:
    def read(element: ElementTree.Element, path: str) -> str:
        return " ".join(element.findtext(path, "", _ATOM).split())

    feed = ElementTree.fromstring(body)
    if feed.tag != f"{{{_ATOM['']}}}feed":  # such as a proxy's page
        raise ValueError("no Atom feed")
    works = []
    for entry in feed.findall("entry", _ATOM):
        if "/api/errors" in read(entry, "id"):  # an error is a feed with one entry
            raise SearchError(read(entry, "summary"))
        work = Work(
            title=read(entry, "title"),
            authors=[read(x, "name") for x in entry.findall("author", _ATOM)],
            year=read(entry, "published")[:4],
            abstract=read(entry, "summary"),
            arxiv=re.sub(r"^.*/abs/|v\d+$", "", read(entry, "id")),
            doi=read(entry, "arxiv:doi"),
        )
        works.append(work)
    total = int(read(feed, "search:totalResults") or 0)
    if not works and int(read(feed, "search:startIndex") or 0) < total:
        raise _EmptyPage(f"it counts {total} results, but sends an empty page")
    return works


def _encode_scholar(query: str, start: int) -> dict[str, str | int]:
    return {
        "query": " ".join(re.findall(r"\w+", query)),  # a hyphen would match nothing
        "offset": start,
        "limit": PAGE_SIZE,
        "fields": "title,authors,year,abstract,venue,externalIds,citationCount",
    }


def _parse_scholar(body: bytes) -> list[Work]:
    page = json.loads(body)
    if "total" not in page:
        raise ValueError("no page of results")
    works = []
    for paper in page.get("data") or ():
        ids = paper.get("externalIds") or {}
        work = Work(
            title=str(paper.get("title") or ""),
            authors=[str(x["name"]) for x in paper.get("authors") or () if x["name"]],
            year=str(paper.get("year") or ""),
            abstract=str(paper.get("abstract") or ""),
            venue=str(paper.get("venue") or ""),
            arxiv=str(ids.get("ArXiv") or ""),
            doi=str(ids.get("DOI") or ""),
            citations=paper.get("citationCount"),
        )
        works.append(work)
    return works


SERVICES = (
    Service(
        name="Semantic Scholar",
        url="https://api.semanticscholar.org/graph/v1/paper/search",
        interval=1.0,
        encode=_encode_scholar,
        parse=_parse_scholar,
        key_variable="S2_API_KEY",
    ),
    Service(
        name="arXiv",
        url="https://export.arxiv.org/api/query",
        interval=3.0,
        encode=_encode_arxiv,
        parse=_parse_arxiv,
    ),
)


class Client:
    """Queries one service within its rate limit, and never twice for the same page."""

    def __init__(self, service: Service) -> None:
        self.service = service
        self._ready_at = 0.0
        self._pages: dict[str, list[Work]] = {}

    def search(self, query: str, page: int, poll: Callable[[], object]) -> list[Work]:
        """Returns a page of results, from 1; `poll` may raise to end a wait."""
        parameters = self.service.encode(query, (page - 1) * PAGE_SIZE)
        url = f"{self.service.url}?{urllib.parse.urlencode(parameters)}"
        if not self._pages.get(url):
            self._pages[url] = self._fetch(url, poll)
        return self._pages[url]

    def _parse(self, body: bytes) -> list[Work]:
        try:
            return self.service.parse(body)
        except ValueError, SyntaxError, LookupError, TypeError, AttributeError:
            raise SearchError("its response is no list of papers") from None

    def _fetch(self, url: str, poll: Callable[[], object]) -> list[Work]:
        request = urllib.request.Request(url, headers={"User-Agent": "jaxlab"})
        if key := os.environ.get(self.service.key_variable, "").strip():
            request.add_unredirected_header("x-api-key", key)
        failure = ""
        for attempt in range(ATTEMPTS):
            self._wait(poll)
            delay = self.service.interval * 2**attempt
            try:
                with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as reply:
                    return self._parse(reply.read(MAX_BYTES))
            except _EmptyPage as error:
                failure = str(error)
            except urllib.error.HTTPError as error:
                error.close()
                failure = f"HTTP {error.code}"
                if error.code in (403, 429) and self.service.key_variable:
                    failure += f"; a valid key in {self.service.key_variable} helps"
                if error.code != 429 and error.code < 500:
                    break
                if (seconds := error.headers.get("Retry-After", "")).isdecimal():
                    delay = max(delay, float(seconds))
            except (OSError, http.client.HTTPException) as error:
                failure = f"it cannot be reached ({error})"
            finally:
                self._ready_at = time.monotonic() + delay
        raise SearchError(failure)

    def _wait(self, poll: Callable[[], object]) -> None:
        while (seconds := self._ready_at - time.monotonic()) > 0:
            if seconds > MAX_WAIT_SECONDS:
                raise SearchError(f"its rate limit lasts another {seconds:.0f} s")
            poll()
            time.sleep(min(seconds, 0.1))
