"""Commands that need a POSIX folder reject a URL in one line, and create nothing."""

import errno
import fcntl

import pytest

from jaxlab.cli import run_command
from jaxlab.errors import ConfigError, UserError
from jaxlab.research.storage import journal
from tests.support.s3_server import loopback_environment


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(  # it first tries to read the stored run
            "supervise --local 1 -- jaxlab train gpt_tiny --out s3://b/run",
            marks=pytest.mark.slow,
        ),
        "supervise --local 1 --health gs://b/health -- true",
        "supervise status s3://b/health",
        "supervise dump s3://b/health",
        pytest.param("train gui_pix --out S3://b/run", marks=pytest.mark.slow),
        "env check CartPole-v1 --render-dir s3://b/images",
        "configs copy gpt_tiny s3://b/mine.py",
        "islands status s3://b/group",
        "islands relay --key s3://b/key",
        "research run why --workspace s3://b/study",
        "research run why --past s3://b/study",
        "research run why --serve --workspace s3://b/study",
        "research resume s3://b/study",
        "research status s3://b/study",
        "research library add x.bib --workspace gs://b/study",
    ],
)
def test_a_url_is_rejected(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in loopback_environment("http://127.0.0.1:0").items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=r"^.*(local|directory).*$") as caught:
        run_command(command.split())
    assert "://b/" in str(caught.value) and not list(tmp_path.iterdir())


def test_a_study_without_flock_gets_the_true_reason(tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", flock)
    path = tmp_path / "journal.jsonl"
    with pytest.raises(UserError, match="does not support flock"):
        journal.open_journal(path).__enter__()
    assert not journal.is_locked(path)
