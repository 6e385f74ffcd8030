"""Endpoints and the renewal of credentials; every request goes to loopback."""

import http.server
import json
import threading
import types
from datetime import UTC, datetime, timedelta

import pytest

from jaxlab import storage
from jaxlab.errors import UserError
from jaxlab.storage import clients, providers
from tests.support.s3_server import loopback_environment

pytest.importorskip("obstore")


@pytest.fixture
def service(monkeypatch, tmp_path):
    """A bucket that accepts only `service.key`, and a token service that issues it."""
    state = types.SimpleNamespace(key="first", paths=[], rejections=0)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, text = 200, "<ListBucketResult></ListBucketResult>"
            if self.path == "/token":
                text = json.dumps({"access_token": state.key, "expires_in": 60})
            elif state.key not in self.headers["Authorization"]:
                status, text = 400, "<Error><Code>ExpiredToken</Code></Error>"
                state.rejections += 1
            state.paths.append(self.path)
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
            self.send_header("ETag", '"1"')
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else text.encode())

        do_PUT = do_POST = do_HEAD = do_GET

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        state.url = f"http://127.0.0.1:{server.server_port}"
        for name, value in loopback_environment(state.url).items():
            monkeypatch.setenv(name, value)
        for name in ("PROFILE", "ACCESS_KEY_ID", "SECRET_ACCESS_KEY"):
            monkeypatch.delenv(f"AWS_{name}", raising=False)
        state.config = tmp_path / "config"
        monkeypatch.setenv("AWS_CONFIG_FILE", str(state.config))
        monkeypatch.setattr(clients, "_clients", {})
        yield state
        server.shutdown()


def make_profile(key, rest=""):
    return f"[default]\naws_access_key_id={key}\naws_secret_access_key=dummy\n{rest}\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "endpoint"),
    [
        ("", "https://runs.s3.eu-west-1.amazonaws.com"),
        ("s3=\n addressing_style=path", "https://s3.eu-west-1.amazonaws.com/runs"),
        ("use_fips_endpoint=true", "https://runs.s3-fips.eu-west-1.amazonaws.com"),
        ("endpoint_url=https://s.test/", "https://s.test/runs"),
        (
            "endpoint_url=https://s.test\ns3=\n addressing_style=virtual",
            "https://runs.s.test",
        ),
        (
            "services=own\n[services own]\ns3=\n endpoint_url=http://s.test:9",
            "http://s.test:9/runs",
        ),
    ],
)
def test_endpoint_is_resolved_without_a_request(service, monkeypatch, lines, endpoint):
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: pytest.fail("a request"))
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.delenv("AWS_ENDPOINT_URL_S3")
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    service.config.write_text(make_profile("first", lines))
    assert providers.open_provider("s3", "runs")()["endpoint"] == endpoint


@pytest.mark.slow
@pytest.mark.parametrize(("virtual", "path"), [("false", "/b/x"), ("true", "/x")])
def test_endpoint_may_name_the_bucket(service, monkeypatch, virtual, path):
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", virtual)
    service.config.write_text(make_profile("first"))
    storage.write_text("s3://b/x", "x")
    assert service.paths[-1] == path


@pytest.mark.slow
def test_keys_are_read_again_once_they_are_rejected(service):
    path = storage.as_path("s3://b/x")
    for service.key, use in {
        "one": path.stat,
        "two": path.stat,
        "six": path.read_bytes,
    }.items():
        service.config.write_text(make_profile(service.key))
        use()
    service.key = "unknown"
    with pytest.raises(UserError, match=r"denied \(ExpiredToken\)"):
        path.read_bytes()


def test_keys_of_a_process_are_renewed_before_they_expire(service, tmp_path):
    soon = datetime.now(UTC) + timedelta(minutes=5)
    keys = {"Version": 1, "SecretAccessKey": "dummy", "Expiration": soon.isoformat()}
    service.config.write_text(f"[default]\ncredential_process=cat {tmp_path}/keys\n")
    with pytest.raises(UserError, match="no credentials .*No such file"):
        storage.write_text("s3://b/x", "x")
    for service.key in ("first", "second"):
        (tmp_path / "keys").write_text(json.dumps(keys | {"AccessKeyId": service.key}))
        storage.write_text("s3://b/x", "x")
    assert not service.rejections


def test_google_tokens_are_renewed_before_they_expire(service, monkeypatch):
    def open_on_loopback(*bucket):
        read = providers.open_provider(*bucket)
        return lambda: read() | {"base_url": service.url}

    monkeypatch.setattr(clients, "open_provider", open_on_loopback)
    monkeypatch.delenv("STORAGE_EMULATOR_HOST")
    monkeypatch.setenv("GOOGLE_CLOUD_PROJECT", "dummy")
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(service.config))
    with pytest.raises(UserError, match="no credentials for gs://b .*not found"):
        storage.write_text("gs://b/x", "x")
    login = dict.fromkeys(("refresh_token", "client_id", "client_secret"), "dummy")
    login.update(
        type="external_account_authorized_user", token_url=f"{service.url}/token"
    )
    service.config.write_text(json.dumps(login))
    for service.key in ("first", "second"):
        storage.write_text("gs://b/x", "x")
    assert not service.rejections
