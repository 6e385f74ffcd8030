"""Applying a try keeps the user's own edits."""

import pytest

from jaxlab.research.patching.merging import Edit, Merger
from jaxlab.research.patching.repository import Repository
from jaxlab.research.storage.workspace import open_workspace

pytestmark = pytest.mark.requires("git")


def format_code(lr, workers):
    return f"lr = {lr}\n\n\n\nworkers = {workers}\n"


def apply_winner(folder, users_code):
    """Applies a try that set `lr` to 2, after the user has edited the baseline."""
    root = folder / "project"
    root.mkdir()
    repository = Repository(open_workspace(folder / "study", create=True))
    repository.create(root, [])
    tries = []
    for lr in (1, 2):
        (root / "fit.py").write_text(format_code(lr, workers=1))
        tries.append(repository.hash_files(root, ["fit.py"]))
    (root / "fit.py").write_text(users_code)
    files = repository.hash_files(root, ["fit.py"])
    merge = Merger(repository).apply_edits(files, [Edit(*tries)])
    (root / "fit.py").write_bytes(repository.read_blob(merge.files["fit.py"]))
    return merge


def test_edit_of_another_line_is_kept(tmp_path):
    apply_winner(tmp_path, format_code(lr=1, workers=8))
    assert (tmp_path / "project/fit.py").read_text() == format_code(lr=2, workers=8)


def test_later_edit_of_the_winners_line_is_kept(tmp_path):
    merge = apply_winner(tmp_path, format_code(lr=3, workers=1))
    assert (merge.conflicts, merge.overlaps) == ([], ["fit.py"])
    assert (tmp_path / "project/fit.py").read_text() == format_code(lr=3, workers=1)


def test_edit_beside_the_winners_line_is_a_conflict(tmp_path):
    code = format_code(lr=1, workers=1).replace("\n", "\n# Mine.", 1)
    assert apply_winner(tmp_path, code).conflicts == ["fit.py"]
