"""Spares a study the work that its test does not check."""

import contextlib
import functools
import os
from unittest import mock

import pytest

from jaxlab.research import pdf
from jaxlab.research.experimentation import arms, fingerprint
from jaxlab.research.patching.repository import BASE, Repository
from jaxlab.research.storage import journal
from jaxlab.research.writeup import figures

_FINGERPRINTS = {}


def cache_fingerprints():
    """Returns a patch with which jaxlab's source is hashed once, not for each run."""

    def code_fingerprint(trainer):
        source = trainer.read_bytes() if trainer.is_file() else None
        key = trainer, source, os.environ.get("JAX_PLATFORMS")
        if key not in _FINGERPRINTS:
            _FINGERPRINTS[key] = fingerprint.code_fingerprint(trainer)
        return _FINGERPRINTS[key]

    return mock.patch.object(arms, "code_fingerprint", code_fingerprint)


def cache_images():
    """Returns a patch with which the same figure of the same data is drawn once.

    Replays in a subprocess still draw it every time, and so show that it is the same.
    """
    draw = figures.draw
    images = {}

    def draw_once(*arguments):
        key = repr(arguments)
        if key not in images:
            images[key] = draw(*arguments)
        return images[key]

    return mock.patch.object(figures, "draw", draw_once)


def cache_pdf_text():
    """Returns a patch with which the same PDF is parsed once, not for each gate."""
    read_chars = functools.lru_cache(8)(pdf.read_chars)
    return mock.patch.object(pdf, "read_chars", lambda body: list(read_chars(body)))


def cache_journal():
    """Returns a patch with which a journal is verified again only if a byte differs."""
    load = journal._load
    latest = b"", []

    def load_if_changed(path):
        nonlocal latest
        body = None
        with contextlib.suppress(OSError):
            body = path.read_bytes()
        known, events = latest
        if body == known:
            return list(events), len(known)
        events, size = load(path)
        if body and len(body) == size:  # no writer has come in between
            latest = body, list(events)
        return events, size

    return mock.patch.object(journal, "_load", load_if_changed)


def cache_patched_trees():
    """Returns a patch with which a repository applies the same diff only once."""
    apply = Repository.apply
    trees = {}

    def apply_once(repository, patch):
        try:
            base = (repository.path / BASE).stat()  # changes with a new repository
            diff = (repository.workspace.root / f"patches/{patch}.patch").read_bytes()
        except OSError:
            return apply(repository, patch)
        key = repository.path, base.st_ino, base.st_ctime_ns, diff
        if key not in trees:
            trees[key] = apply(repository, patch)
        return trees[key]

    return mock.patch.object(Repository, "apply", apply_once)


@contextlib.contextmanager
def all_shortcuts():
    with (
        cache_fingerprints(),
        cache_images(),
        cache_journal(),
        cache_patched_trees(),
        cache_pdf_text(),
    ):
        yield


@pytest.fixture(scope="module", autouse=True)
def take_shortcuts():
    with all_shortcuts():
        yield
