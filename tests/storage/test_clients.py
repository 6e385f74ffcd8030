"""Settings, retries and errors of the bucket clients; every endpoint is on loopback."""

import http.server
import socket
import sys
import threading
import urllib.parse

import pytest

from jaxlab import data, storage
from jaxlab.data.token_files import fetch
from jaxlab.errors import UserError
from jaxlab.storage import clients, providers
from tests.support.s3_server import loopback_environment

pytest.importorskip("obstore")
EMPTY_LISTING = 200, b"<ListBucketResult></ListBucketResult>"


@pytest.fixture
def point_at(monkeypatch):
    monkeypatch.setattr(clients, "_clients", {})
    monkeypatch.setattr(clients, "CONNECT_SECONDS", 0.3)
    monkeypatch.delenv("AWS_PROFILE", raising=False)

    def set_environment(port):
        for name, value in loopback_environment(f"http://127.0.0.1:{port}").items():
            monkeypatch.setenv(name, value)

    return set_environment


@pytest.fixture
def replies(point_at, monkeypatch):
    """A list of (status, body) that a server sends in turn; None drops the line."""
    script = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if reply := script.pop(0):
                self.send_response(reply[0])
                self.send_header("Content-Length", str(len(reply[1])))
                self.send_header("ETag", '"1"')
                self.end_headers()
                self.wfile.write(reply[1])

        do_PUT = do_GET

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        point_at(server.server_port)
        monkeypatch.setattr(clients, "CONNECT_SECONDS", 15.0)
        monkeypatch.setattr(clients, "RETRY_SECONDS", 15.0)
        yield script
        server.shutdown()


def fail(url):
    with pytest.raises(UserError) as caught:
        storage.write_text(url, "x")
    assert "\n" not in str(caught.value) and not isinstance(caught.value, OSError)
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_throttling_and_dropped_connections_are_retried(replies, scheme):
    replies += [EMPTY_LISTING, (503, b"SlowDown"), (429, b""), None, (200, b"")]
    storage.write_text(f"{scheme}://b/x", "x")
    assert not replies


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "code"),
    [(400, "RequestTimeout"), (409, "OperationAborted"), (404, "NoSuchUpload")],
)
def test_transient_client_errors_are_retried(replies, status, code):
    error = status, f"<Error><Code>{code}</Code></Error>".encode()
    replies += [error, EMPTY_LISTING, error, (200, b"")]
    storage.write_text("s3://b/x", "x")
    assert not replies


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "code", "message"),
    [
        (301, "PermanentRedirect", "set AWS_REGION"),
        (400, "AuthorizationHeaderMalformed", "set AWS_REGION"),
        (400, "ExpiredToken", "denied (ExpiredToken)"),
        (403, "AccessDenied", "denied (AccessDenied)"),
    ],
)
def test_rejections_are_not_retried(replies, status, code, message):
    replies += [(status, f"<Error><Code>{code}</Code></Error>".encode())] * 2
    assert message in fail("s3://b/x")


@pytest.mark.slow
@pytest.mark.requires("weed")
def test_missing_bucket_and_wrong_key(bucket, monkeypatch):
    monkeypatch.setattr(clients, "_clients", {})
    assert "there is no bucket s3://other" in fail("s3://other/run")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    assert "denied (SignatureDoesNotMatch)" in fail(f"{bucket}/x")


@pytest.mark.slow
def test_no_server_no_credentials_no_extra(point_at, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        point_at(closed.getsockname()[1])
        assert "cannot reach s3://b" in fail("s3://b/x")
        assert "cannot reach gs://b" in fail("gs://b/x")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        assert "no credentials" in fail("s3://b/x")
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        assert "no credentials" in fail("s3://b/x")
        monkeypatch.setitem(sys.modules, "obstore", None)
        assert "the extra buckets" in fail("s3://b/x")


def test_settings_come_from_the_aws_profile(point_at, tmp_path, monkeypatch):
    point_at(0)
    for name in ("ENDPOINT_URL", "ENDPOINT_URL_S3", "REGION", "ACCESS_KEY_ID"):
        monkeypatch.delenv(f"AWS_{name}")
    monkeypatch.delenv("AWS_DEFAULT_REGION", raising=False)
    config = "[profile lab]\nregion = eu\nendpoint_url = http://127.0.0.1:0/\n"
    keys = "[lab]\naws_access_key_id=a\naws_secret_access_key = b%\n"
    for name, text in {"CONFIG": config, "SHARED_CREDENTIALS": keys}.items():
        (tmp_path / name).write_text(text)
        monkeypatch.setenv(f"AWS_{name}_FILE", str(tmp_path / name))
    monkeypatch.setenv("AWS_PROFILE", "lab")
    assert providers.open_provider("s3", "runs")() == {
        "endpoint": "http://127.0.0.1:0/runs",
        "region": "eu",
        "access_key_id": "a",
        "secret_access_key": "b%",
    }
    monkeypatch.setenv("AWS_PROFILE", "lap")
    with pytest.raises(UserError, match="no such profile"):
        providers.open_provider("s3", "runs")()


@pytest.fixture
def transcoded(point_at, monkeypatch):
    """The objects, by key, of a bucket that stores them with Content-Encoding: gzip.

    Cloud Storage decompresses such objects, ignores ranges and sends no length.
    """
    objects = {}

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            url = urllib.parse.urlsplit(self.path)
            body = objects.get(urllib.parse.unquote(url.path).removeprefix("/b/"))
            if query := dict(urllib.parse.parse_qsl(url.query)):
                rows = [
                    f"<Contents><Key>{key}</Key><Size>5</Size><ETag>1</ETag>"
                    "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                    for key in objects
                    if key.startswith(query.get("prefix", ""))
                ]
                body = f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode()
            if "Authorization" not in self.headers:
                self.send_response(403)
            else:
                self.send_response(404 if body is None else 200)
            self.send_header("ETag", '"1"')
            self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
            self.end_headers()
            if body and self.command == "GET":
                self.wfile.write(body)

        do_HEAD = do_GET

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        point_at(server.server_port)
        monkeypatch.setattr(clients, "CONNECT_SECONDS", 15.0)
        yield objects
        server.shutdown()


@pytest.mark.parametrize("small_bytes", [0, 100])
@pytest.mark.parametrize("name", ["text", "text/é #1.txt.gz", "text/*.gz"])
def test_gzip_encoded_objects_are_read(
    transcoded, name, small_bytes, tmp_path, monkeypatch
):
    monkeypatch.setattr(fetch, "_SMALL_FILE_BYTES", small_bytes)
    transcoded["text/é #1.txt.gz"] = b"To be. " * 100
    tokens = data.load(f"gs://b/{name}", cache=tmp_path)
    assert tokens.tokenizer.decode([*tokens.train, *tokens.eval]) == "To be. " * 100


def test_gzip_encoded_shards_are_named_as_the_cause(transcoded):
    transcoded["train.bin"] = b"a\0" * 100
    with pytest.raises(UserError, match="train.bin is stored with Content-Encoding"):
        data.load("gs://b/train.bin")


@pytest.mark.parametrize("scheme", ["s3", "gs"])
@pytest.mark.parametrize("key", ["a//b.txt", "a/./b.txt", "a/../b.txt", "a/\tb.txt"])
def test_an_odd_key_is_named_as_the_cause(transcoded, scheme, key):
    transcoded[key] = b"text"
    with pytest.raises(UserError, match="rename or delete that object") as caught:
        data.load(f"{scheme}://b/a")
    assert f"the key {key!r}" in str(caught.value)
