"""Runs whole studies and inspects what they stored."""

import os
import tarfile
from pathlib import Path

from jaxlab.research.manager.driver import Settings
from jaxlab.research.storage.journal import read_journal
from jaxlab.research.study import resume, run
from jaxlab.research.types import Budget
from tests.research.support.study import TRAINER, write_config
from tests.support import ROOT

QUESTION = "Is b better than a?"


def quiet(line):
    """Discards a log message."""


def make_options(folder, **fields):
    a = write_config(folder, "a", level=2.0, **fields)
    b = write_config(folder, "b", level=1.5, **fields)
    return {
        "trainer": str(TRAINER),
        "parallel": 4,
        "configs": [a, b],
        "metric": "eval/loss",
    }


def run_study(folder, name="ws", past=(), budget=60, fsync=os.fsync, **fields):
    settings = Settings(Budget(runs=budget))
    if (folder / name / "journal.jsonl").exists():
        return resume(folder / name, log_fn=quiet, fsync=fsync)
    return run(
        QUESTION,
        folder / name,
        options=make_options(folder, **fields),
        settings=settings,
        past=tuple(str(folder / p) for p in past),
        log_fn=quiet,
        fsync=fsync,
    )


def unpack_example(name, folder):
    """Unpacks the recorded studies of `examples/NAME` into a folder, and returns it."""
    with tarfile.open(ROOT / "examples" / name / "records.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


def events_of(folder):
    return read_journal(Path(folder) / "journal.jsonl")


def started_runs(folder):
    return [e.data["run"] for e in events_of(folder) if e.kind == "run_start"]


def assert_verifies(folder):
    from jaxlab.research.review.verify import verify

    report = verify(folder)
    assert report.ok, report.findings
    return report


def text_of(path):
    """Returns a PDF's text with whitespace collapsed."""
    import pypdfium2

    pages = pypdfium2.PdfDocument(path)
    text = " ".join(page.get_textpage().get_text_bounded() for page in pages)
    return " ".join(text.split())


def edit(old, new, name="learner.py"):
    Path(name).write_text(Path(name).read_text().replace(old, new))
