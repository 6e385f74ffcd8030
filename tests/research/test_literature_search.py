"""Searches stand-ins for arXiv and Semantic Scholar, on loopback."""

import dataclasses
import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jaxlab.research.literature import library, services
from jaxlab.research.literature.search import make_search_tool, to_reference
from jaxlab.research.types import Interrupted, ToolError
from tests.research.support.study import study

TITLE = "When Does Label Smoothing Help?"
FEED = '<feed xmlns="http://www.w3.org/2005/Atom"><entry>{}</entry></feed>'
ARXIV = FEED.format(
    "<id>http://arxiv.org/abs/1906.02629v3</id>"
    "<title>When does label\n  smoothing help?</title>"
    "<published>2019-06-06T15:03:11Z</published><summary> On calibration. </summary>"
    "<author><name>Rafael Müller</name></author>"
)
ARXIV_ERROR = FEED.format(
    "<id>http://arxiv.org/api/errors#start</id><title>Error</title>"
    "<summary>start must be an integer</summary>"
)
PAPER = {"title": TITLE, "authors": [{"name": "R. Muller"}], "year": 2019}
PAPER |= {"abstract": None, "externalIds": None, "venue": "NeurIPS", "citationCount": 7}
SCHOLAR = json.dumps({"total": 1, "offset": 0, "data": [PAPER]})


@pytest.fixture
def web(monkeypatch):
    """Serves each service's list of (status, body, Retry-After); the last one stays."""
    web = SimpleNamespace(requests=[])
    web.scholar = [(200, SCHOLAR, "")]
    web.arxiv = [(200, ARXIV, "")]

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            url = urlsplit(self.path)
            key = self.headers["x-api-key"]
            web.requests.append(dict(parse_qsl(url.query), key=key))
            replies = getattr(web, url.path[1:])
            status, body, wait = replies.pop(0) if replies[1:] else replies[0]
            self.send_response(status)
            self.send_header("Retry-After", wait)
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, *args):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        root = f"http://127.0.0.1:{server.server_port}"
        local = [
            dataclasses.replace(service, url=f"{root}/{name}", interval=0.001)
            for name, service in zip(
                ("scholar", "arxiv"), services.SERVICES, strict=True
            )
        ]
        monkeypatch.setattr(services, "SERVICES", local)
        monkeypatch.setenv("S2_API_KEY", "dummy-key")
        monkeypatch.setenv("no_proxy", "*")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield web
        server.shutdown()


def test_results_are_merged_stored_and_replayed_offline(web, tmp_path):
    query = '"label smoothing" OR over-confidence&x'
    search = make_search_tool(None)
    with study(tmp_path / "a") as context:
        result = search(context, query, page=2)
        assert search(context, query, page=2).value == result.value
    ((key, entry),) = result.value["entries"].items()
    assert entry == {"title": TITLE, "note": "On calibration.", "citations": 7}
    with study(tmp_path / "b", recorded=str(tmp_path / "a")) as context:
        assert make_search_tool(None)(context, query, page=2) == result
        assert "NeurIPS" in library.format_bibliography(context.workspace, [key])

    scholar, arxiv = web.requests
    assert scholar["query"] == "label smoothing OR over confidence x"
    assert arxiv["search_query"] == (
        '(all:"label smoothing" OR all:"over confidence") AND all:x'
    )
    assert scholar["offset"] == arxiv["start"] == arxiv["max_results"] == "8"
    assert (scholar["key"], arxiv["key"]) == ("dummy-key", None)


@pytest.mark.parametrize(
    "name, reply, requests, warning",
    [
        ("scholar", (429, "", ""), 4, "HTTP 429; a valid key in S2_API_KEY"),
        ("scholar", (400, "", ""), 1, "HTTP 400"),
        ("scholar", (200, '{"error": "x"}', ""), 1, "no list of papers"),
        ("arxiv", (503, "", "3600"), 1, "rate limit lasts"),
        ("arxiv", (200, ARXIV_ERROR, ""), 1, "start must be an integer"),
        ("arxiv", (200, "<html></html>", ""), 1, "no list of papers"),
        ("arxiv", (200, ARXIV[:90], ""), 1, "no list of papers"),
    ],
)
def test_one_services_failure_is_reported(
    web, tmp_path, name, reply, requests, warning
):
    setattr(web, name, [reply])
    with study(tmp_path) as context:
        result = make_search_tool(None)(context, "smoothing").value
    assert len(result["entries"]) == 1 and warning in result["warnings"][0]
    assert len(web.requests) == requests + 1


def test_outage_is_an_error_and_not_an_empty_result(web, tmp_path):
    web.scholar = [(502, "", "")] * 5 + [(200, '{"total": 0, "offset": 0}', "")]
    web.arxiv = [(503, "", "")] * 5 + web.arxiv
    search = make_search_tool(None)
    with study(tmp_path) as context:
        with pytest.raises(ToolError, match="HTTP 502; arXiv failed: HTTP 503"):
            search(context, "smoothing")
        keys = [*search(context, "smoothing").value["entries"]]
        assert "arXiv:1906.02629}" in library.format_bibliography(
            context.workspace, keys
        )


@pytest.mark.parametrize("total, start, works", [(9, 0, 1), (0, 0, 0), (8, 8, 0)])
def test_empty_page_is_retried_if_it_claims_results(web, total, start, works):
    empty = (
        '<feed xmlns="http://www.w3.org/2005/Atom" '
        'xmlns:o="http://a9.com/-/spec/opensearch/1.1/">'
        f"<o:totalResults>{total}</o:totalResults>"
        f"<o:startIndex>{start}</o:startIndex></feed>"
    )
    web.arxiv.insert(0, (200, empty, ""))
    assert len(services.Client(services.SERVICES[1]).search("a", 1, str)) == works


def test_user_can_interrupt_the_wait_for_a_rate_limit(web, tmp_path):
    def interrupt():
        raise Interrupted

    web.scholar = [(429, "", "100")]
    with study(tmp_path, poll=interrupt) as context, pytest.raises(Interrupted):
        make_search_tool(None)(context, "smoothing")
    assert len(web.requests) == 1


TEXT = st.lists(st.sampled_from([*'{}\\$%#&_"@,=\n é中', "input", "@misc{a,"])).map(
    "".join
)


@given(TEXT, st.lists(TEXT, max_size=3), TEXT)
def test_any_text_gives_exactly_one_citable_entry(title, authors, venue):
    reference = to_reference(services.Work(f"A{title}", authors, "2019", "", venue))
    assert [x.key for x in library.parse_entries(reference.bibtex)] == [reference.key]
