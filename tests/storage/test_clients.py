"""Settings, retries and errors of the bucket clients; every endpoint is on loopback."""

import http.server
import socket
import sys
import threading

import pytest

from jaxlab import storage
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
