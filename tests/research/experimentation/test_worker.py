"""Tests the worker's measurements of a program that is running."""

import os
from pathlib import Path

from jaxlab.research.experimentation import worker


def test_disk_usage_survives_a_folder_that_is_renamed_meanwhile(tmp_path, monkeypatch):
    (tmp_path / "weights").write_bytes(bytes(100_000))
    pending = tmp_path / "400.tmp"
    pending.mkdir()
    scandir = os.scandir

    def finish_checkpoint_first(path):
        if Path(path) == pending:
            pending.rename(tmp_path / "400")
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", finish_checkpoint_first)
        assert worker._disk_usage(tmp_path) >= 100_000
    assert not pending.exists()
