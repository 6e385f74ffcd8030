"""Passwords and tokens leave URLs, and nothing else changes."""

import json
import random

import pytest

from jaxlab import config, redaction
from jaxlab.config_json import check_secrets
from jaxlab.errors import ConfigError, UserError
from jaxlab.redaction import redact_urls
from jaxlab.system import logs

FORMS = {
    "redis://:{}@host:6379/0#group": "redis://...@host:6379/0#group",
    "rediss://me:{}@[::1]:6379": "rediss://...@[::1]:6379",
    "unix://:{}@/run/r.sock": "unix://...@/run/r.sock",
    "postgresql://me:{}@host/db?sslmode=require": "postgresql://me:...@host/db?sslmode=require",
    "postgresql://me@azure:{}@host/db": "postgresql://me@azure:...@host/db",
    "https:/me:{}@host/a.jsonl": "https:/...@host/a.jsonl",
}  # fmt: skip
PARAMETERS = (
    "password sslpassword token access_token api_key apiKey X-Amz-Signature sig"
)


@pytest.mark.seeds(0)
def test_no_part_of_a_secret_is_left(seed):
    rng = random.Random(seed)
    for _ in range(300):
        marks = rng.choices("@/:#?%!$'\"+,;[é", k=rng.randrange(3))
        secret = "QQ" + "".join(f"{mark}QQ" for mark in marks)
        form, expected = rng.choice([*FORMS.items()])
        assert redact_urls(form.format(secret)) == expected == redact_urls(expected)
        name = rng.choice(PARAMETERS.split())
        url = f"https://host/a?x=1&{name}={secret.replace('#', '')}&y=2"
        assert redact_urls(url) == f"https://host/a?x=1&{name}=...&y=2"
        assert "QQ" not in redact_urls(
            f"--a={form.format(secret)} failed, as {url} did"
        )


def test_unusual_logins():
    assert redact_urls("https://TOKEN@host/a") == "https://...@host/a"
    assert redact_urls("redis://:two words@host") == "redis://...@host"
    assert redact_urls("redis://:123/4@host") == "redis://...@host"
    assert redact_urls("http://host/#access_token=a") == "http://host/#access_token=..."


@pytest.mark.parametrize(
    "text",
    [
        "postgresql://me@host:5432/db?sslkey=/my.key&host=/tmp",
        "http://localhost:8000/users/a@example.org?max_tokens=3&tokenizer=a",
        "http://localhost:8000 failed: mail a@example.org",
        "s3://bucket/runs/a@best",
        "OWNER/NAME@v2:en and token=3",
    ],
)
def test_text_without_a_secret_is_unchanged(text):
    assert redact_urls(text) == text and not redaction.is_redacted(text)


def test_errors_and_log_messages_are_redacted():
    url = "redis://:hunter2@host"
    assert "hunter2" not in repr(UserError(f"{url} is down"))
    lines = []
    with logs.forward_to(lines.append):
        logs.get_logger(__name__).info(f"{url} and %s", url)
    assert lines == ["redis://...@host and redis://...@host"]


def test_stored_config_gets_its_secrets_from_the_environment(tmp_path, monkeypatch):
    url = "redis://:hunter2@host"
    run = config.Run(island=config.Island(rendezvous=url))
    path = tmp_path / "a.json"
    path.write_text(json.dumps(redaction.redact_tree(config.to_json(run))))
    monkeypatch.setenv("JAXLAB_SECRET_URLS", "redis://:other@elsewhere")
    with pytest.raises(ConfigError, match="^island.rendezvous is .*JAXLAB_SECRET_URLS"):
        check_secrets(config.to_json(config.load(path), stored=False))
    monkeypatch.setenv("JAXLAB_SECRET_URLS", f"redis://:other@elsewhere {url}")
    assert config.load(path) == run
