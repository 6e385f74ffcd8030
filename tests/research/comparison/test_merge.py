"""`compare` runs the tree that `git merge` gives, in any kind of clone."""

import random
import subprocess
from pathlib import Path

import pytest

from jaxlab.errors import ConfigError
from jaxlab.research.comparison import merge
from jaxlab.research.types import ToolError
from tests.research.support.projects import GIT, read_files, shell


def commit_edit(rng):
    path = Path(rng.choice("ab"))
    lines = path.read_text().splitlines()
    lines[rng.randrange(0, 9, 4)] = str(rng.random())
    path.write_text("\n".join(lines))
    shell(f"{GIT} commit -qam Edit")


def fork_history(make_project, rng, base_commits, head_commits):
    """Returns the two ends of a history that forks."""
    make_project(dict.fromkeys("ab", "\n".join(map(str, range(9)))))
    shell("git config uploadpack.allowFilter true && git tag fork")
    for branch, count in ("base", base_commits), ("head", head_commits):
        shell(f"git checkout -qb {branch} fork")
        for _ in range(count):
            commit_edit(rng)
    return shell("git rev-parse base head").split()


def clone_project(folder, options):
    shell(f"git clone -q {options} {Path.cwd().as_uri()} {folder}")
    return folder


@pytest.mark.parametrize("seed", range(9))
def test_merge_equals_gits(make_project, tmp_path, seed):
    rng = random.Random(seed)
    base, head = fork_history(make_project, rng, rng.randrange(4), rng.randrange(1, 4))
    kinds = "", "--depth 1 --no-single-branch", "--filter blob:none"
    checkout = clone_project(tmp_path / "checkout", kinds[seed % 3])
    before = read_files(checkout)
    shell("git checkout -q base")
    twin = subprocess.run(f"{GIT} merge -q --no-edit head", shell=True)
    if twin.returncode:
        with pytest.raises(
            ToolError, match="conflicts with BASE in [ab].*; merge BASE"
        ):
            merge.clone_and_merge(checkout, base, head, tmp_path / "clone")
    else:
        trees = merge.clone_and_merge(checkout, base, head, tmp_path / "clone")
        assert trees.merged_tree == shell("git rev-parse HEAD^{tree}").strip()
    if "filter" not in kinds[seed % 3]:  # git fills a partial clone when it is read
        assert read_files(checkout) == before


def test_an_unknown_revision_gets_its_remedy(make_project, tmp_path):
    fork_history(make_project, random.Random(0), 1, 1)
    checkout = clone_project(tmp_path / "checkout", "--depth 1 --no-single-branch")
    with pytest.raises(ConfigError, match="no commit base; write origin/base "):
        merge.resolve_commit(checkout, "base")
    with pytest.raises(ConfigError, match="is shallow.*depth of 2"):
        merge.resolve_commit(checkout, "HEAD^")


def test_a_missing_merge_base_gets_its_remedy(make_project, tmp_path):
    base, head = fork_history(make_project, random.Random(0), 1, 1)
    checkout = clone_project(tmp_path / "checkout", "--depth 1 --no-single-branch")
    shell(f"git -C {checkout} remote set-url origin {tmp_path / 'gone'}")
    message = "lacks the merge base.*from origin failed .*gone.*git fetch --unshallow"
    with pytest.raises(ToolError, match=message):
        merge.clone_and_merge(checkout, base, head, tmp_path / "a")

    shell(f"git checkout -q --orphan other && {GIT} commit -qm Other")
    other = shell("git rev-parse HEAD").strip()
    with pytest.raises(ToolError, match="no merge base; rebase"):
        merge.clone_and_merge(Path.cwd(), base, other, tmp_path / "b")


def test_a_failed_fetch_shows_its_cause_but_no_password(make_project, tmp_path):
    base, head = fork_history(make_project, random.Random(0), 1, 1)
    checkout = clone_project(tmp_path / "checkout", "--depth 1 --no-single-branch")
    ssh = tmp_path / "transport"
    ssh.write_text(
        "#!/bin/sh\n"
        "echo Warning: Permanently added localhost to the known hosts >&2\n"
        "echo denied: ssh://me:secret@localhost/a >&2\n"
        "exit 1\n"
    )
    ssh.chmod(0o755)
    shell(f"git -C {checkout} config core.sshCommand {ssh}")
    shell(f"git -C {checkout} remote set-url origin ssh://me:secret@localhost/a")
    with pytest.raises(ToolError, match="denied: ssh://.*@localhost/a") as caught:
        merge.clone_and_merge(checkout, base, head, tmp_path / "clone")
    assert "secret" not in str(caught.value)


def test_a_child_of_base_needs_no_history(make_project, tmp_path):
    base, head = fork_history(make_project, random.Random(0), 0, 1)
    checkout = clone_project(tmp_path / "checkout", "--depth 1 --no-single-branch")
    shell(f"git -C {checkout} remote remove origin")
    trees = merge.clone_and_merge(checkout, base, head, tmp_path / "clone")
    assert trees.merged == head


def test_history_is_fetched_with_the_checkouts_own_settings(make_project, tmp_path):
    """CI keeps its token in the checkout's config, as this keeps the SSH command."""
    base, head = fork_history(make_project, random.Random(0), 0, 2)
    checkout = clone_project(tmp_path / "checkout", "--depth 1 --no-single-branch")
    ssh = tmp_path / "transport"
    ssh.write_text('#!/bin/sh\nfor word; do last=$word; done\nexec sh -c "$last"\n')
    ssh.chmod(0o755)
    shell(f"git -C {checkout} config core.sshCommand {ssh}")
    shell(f"git -C {checkout} remote set-url origin localhost:{Path.cwd()}")
    trees = merge.clone_and_merge(checkout, base, head, tmp_path / "clone")
    assert trees.merged == head
