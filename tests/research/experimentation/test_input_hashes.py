"""An edited input gets another hash, so that its earlier runs are not reused."""

import os

from jaxlab.research.experimentation.input_hashes import hash_path
from jaxlab.research.patching import copies


def test_edit_of_a_large_input_that_keeps_its_size_is_noticed(tmp_path, monkeypatch):
    monkeypatch.setattr(copies, "MAX_BYTES", 1)
    labels = tmp_path / "labels.txt"
    labels.write_text("0 1")
    os.utime(labels, (1e9, 1e9))
    before = hash_path(tmp_path)
    assert hash_path(tmp_path) == before
    labels.write_text("1 0")
    assert hash_path(tmp_path) != before
