"""A real S3 server on loopback (SeaweedFS), and the `bucket` fixture.

Tests that use it are marked `requires("weed", "obstore")`. The server delays uploads
until it has run for about 15 s, so each worker keeps one for all of its tests.
"""

import contextlib
import datetime
import os
import socket
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.waiting import wait_until

BUCKET = "runs"


def loopback_environment(endpoint: str) -> dict[str, str]:
    """Returns variables that keep every cloud client at `endpoint`, with dummy keys."""
    host = endpoint.removeprefix("http://")
    endpoints = "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_METADATA_ENDPOINT"
    endpoints += "STORAGE_EMULATOR_HOST", "AWS_EC2_METADATA_SERVICE_ENDPOINT"
    return {
        **dict.fromkeys(endpoints, endpoint),
        **dict.fromkeys(("GCE_METADATA_HOST", "GCE_METADATA_ROOT"), host),
        **dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "dummy"),
        **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"), os.devnull),
        "GCE_METADATA_IP": host,
        "AWS_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "NO_GCE_CHECK": "true",
        "BOTO_CONFIG": os.devnull,
        "CLOUDSDK_CONFIG": os.devnull,
    }


class Server:
    """A server that can be killed, and restarted with its data on the same port."""

    def __init__(self, folder: Path) -> None:
        with contextlib.ExitStack() as stack:
            free = [socket.create_server(("127.0.0.1", 0)) for _ in range(8)]
            self._ports = [stack.enter_context(s).getsockname()[1] for s in free]
        self.folder = folder
        self.endpoint = f"http://127.0.0.1:{self._ports[-2]}"
        self.environment = loopback_environment(self.endpoint)
        self.process: subprocess.Popen | None = None

    def start(self) -> None:
        """Starts the server and waits until it stores and returns an object."""
        ports = iter(self._ports)
        options = [
            f"-{service}.port{kind}={next(ports)}"
            for service in ("master", "volume", "filer", "s3")
            for kind in ("", ".grpc")
        ]
        options += f"""
            -dir={self.folder} -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.peers=none
            -master.telemetry=false -master.volumeSizeLimitMB=1024 -volume.max=40
            -filer.localSocket={self.folder}/f.sock -s3.localSocket={self.folder}/s.sock
            -s3 -s3.port.iceberg=0 -volume.preStopSeconds=0
        """.split()
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(
                ["weed", "server", *options],
                cwd=self.folder,
                env=os.environ | self.environment,
                stdout=log,
                stderr=log,
            )
        self._wait_until_ready()

    def stop(self) -> None:
        """Kills the server, simulating a crash."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def restart(self) -> None:
        """Kills the server and starts it again."""
        self.stop()
        self.start()

    def _wait_until_ready(self) -> None:
        import obstore

        client = obstore.store.S3Store(
            BUCKET,
            endpoint=self.endpoint,
            aws_endpoint_url_s3=self.endpoint,
            access_key_id="dummy",
            secret_access_key="dummy",
            client_options={"allow_http": True},
            retry_config={"max_retries": 0, "retry_timeout": datetime.timedelta(0)},
        )

        def is_ready() -> bool:
            with contextlib.suppress(obstore.exceptions.BaseError, FileNotFoundError):
                client.put("ready", b"ready")  # the first one creates the bucket
                client.get("ready").bytes()
                return True
            return False

        wait_until(
            is_ready,
            running=[self.process],
            explain=lambda: (self.folder / "log").read_text()[-3000:],
            interval=0.1,
        )


@contextlib.contextmanager
def server() -> Iterator[Server]:
    """Yields a running server that has the bucket `BUCKET`."""
    with tempfile.TemporaryDirectory() as folder:  # short enough for a socket's path
        s3 = Server(Path(folder))
        try:
            s3.start()
            yield s3
        finally:
            s3.stop()


@pytest.fixture(scope="session")
def s3_server() -> Iterator[Server]:
    """The worker's server. A test may restart it, since the data survive that."""
    with server() as s3:
        yield s3


@pytest.fixture
def bucket(s3_server, monkeypatch) -> str:
    """The URL of an empty folder in a bucket; subprocesses inherit the access."""
    if s3_server.process is None:  # a failed test left it stopped
        s3_server.start()
    monkeypatch.delenv("AWS_PROFILE", raising=False)
    for name, value in s3_server.environment.items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{uuid.uuid4().hex[:12]}"
