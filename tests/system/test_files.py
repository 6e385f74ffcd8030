"""A normalized path names the file that the operating system would open."""

import os
import random
from pathlib import Path

import pytest

from jaxlab.system.files import absolute_path, normalize_path


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A working directory deep in a tree with links, some of which lead to links."""
    root = tmp_path.resolve()
    for name in ("home/a b", "one/two/work/a b/c", "far/away/c"):
        (root / name).mkdir(parents=True)
    work = root / "one/two/work"
    (work / "link").symlink_to(root / "far/away")
    (work / "a b/link").symlink_to("../link/c")
    (root / "home/link").symlink_to(work / "a b")
    monkeypatch.setenv("HOME", str(root / "home"))
    monkeypatch.chdir(work)
    return root


@pytest.mark.seeds(0, 1)
def test_random_walks_end_where_the_operating_system_does(root, seed):
    rng = random.Random(seed)
    for _ in range(100):
        text = rng.choice(["~", ".", "..", "link", os.getcwd()])
        for _ in range(rng.randrange(7)):
            here = os.path.expanduser(text)
            if os.path.samefile(here, root):
                break
            text += "/" + rng.choice([*sorted(os.listdir(here)), "..", "..", ".", ""])
        path = normalize_path(text)
        assert os.path.samefile(path, os.path.expanduser(text)), text
        assert normalize_path(path) == path
        assert os.path.samefile(absolute_path(text), path)
        assert ".." not in absolute_path(text).parts


def test_spelling_stays_where_it_can(root):
    assert normalize_path("link/c/") == Path("link/c")
    assert normalize_path("../new/../runs") == Path("../runs")
    assert absolute_path("link/c") == Path(os.path.abspath("link/c"))
    assert normalize_path("link/../runs") == root / "far/runs"


def test_released_run_in_a_folder_named_tilde_is_found(root):
    Path("~/runs/a").mkdir(parents=True)
    assert normalize_path(normalize_path("~/runs/a")) == Path.cwd() / "~/runs/a"
    assert normalize_path(normalize_path("./~/runs/b")) == Path.cwd() / "~/runs/b"
    assert normalize_path("~/runs/b") == root / "home/runs/b"
