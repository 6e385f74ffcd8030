"""The study's own git repository, `code.git`. The user's repository is only read.

`BASE` is the tree of the project's files when the study was opened, byte for byte. A
try's code is `BASE` plus a patch, whose id also denotes it in later studies.

Each try is also a commit, on a branch named like its arm. These descend from the user's
HEAD and omit untracked notes, so that the user can fetch and merge them.
"""

import dataclasses
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

from jaxlab.research.patching import patches, tampering
from jaxlab.research.statistics.attempts import arm_name
from jaxlab.research.storage.workspace import REPOSITORY, Workspace
from jaxlab.research.types import ToolError

BASE = "refs/base"
Entries = dict[str, str]
"""The mode and object id of each file, by path."""
_ENVIRONMENT = {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"} | {
    f"GIT_{role}_{field}": value
    for role in ("AUTHOR", "COMMITTER")
    for field, value in (("NAME", "jaxlab research"), ("EMAIL", "study@localhost"))
}


@dataclasses.dataclass(frozen=True)
class Repository:
    """Stores and checks out a study's code. The caller holds the study's lock."""

    workspace: Workspace
    folder: str = ""
    """The folder in the workspace that holds it; see `experimentation.snapshots`."""

    @property
    def path(self) -> Path:
        """The bare repository's folder."""
        return self.workspace.root / self.folder / REPOSITORY

    def command(self, folder: Path, index: Path) -> list[str]:
        """Returns the git command for a work tree, without the user's git settings."""
        unset = [f"-u{name}" for name in os.environ if name.startswith("GIT_")]
        env = _ENVIRONMENT | {"GIT_DIR": self.path, "GIT_INDEX_FILE": index}
        variables = [f"{name}={value}" for name, value in env.items()]
        return ["env", *unset, *variables, "git", "-C", str(folder), "--work-tree=."]

    def git(self, *steps: list[str], text: str = "", folder: Path | None = None) -> str:
        """Runs commands on a new index with input `text`; returns the last output."""
        with tempfile.TemporaryDirectory() as scratch:
            git = self.command(folder or Path(scratch), Path(scratch, "index"))
            return [_run([*git, *argv], text) for argv in steps][-1]

    def create(self, root: Path, names: Iterable[str]) -> str:
        """Creates the repository with files of `root` as `BASE`; returns its id."""
        shutil.rmtree(self.path, ignore_errors=True)
        hashes = patches.run_git(["rev-parse", "--show-object-format"], root).stdout
        init = _init_command(hashes.strip() or "sha1")
        _run([*init, "--bare", "-b", "best", str(self.path)])
        attributes = "* -text -filter -ident -working-tree-encoding !diff\n"
        (self.path / "info").mkdir()
        (self.path / "info/attributes").write_text(attributes)
        tree = self.write_tree(self.hash_files(root, names))
        self.git(["update-ref", BASE, tree])
        return tree

    def hash_files(
        self, root: Path, names: Iterable[str], store: bool = True
    ) -> Entries:
        """Returns the entries of files in `root`, and optionally stores the files."""
        flags = [] if store else ["--info-only"]
        add = ["update-index", "--add", *flags, "-z", "--stdin"]
        listing = ["ls-files", "-sz"]
        text = "\0".join(names)
        return _parse_entries(self.git(add, listing, text=text, folder=root))

    def read_tree(self, tree: str) -> Entries:
        """Returns the entries of a tree or commit."""
        listing = _parse_entries(self.git(["ls-tree", "-rz", "--full-tree", tree]))
        rows = {name: entry.split() for name, entry in listing.items()}
        return {name: f"{mode} {blob} 0" for name, (mode, _, blob) in rows.items()}

    def write_tree(self, entries: Entries) -> str:
        """Stores a tree without the entries that are empty; returns its id."""
        text = "".join(f"{entry}\t{name}\0" for name, entry in entries.items() if entry)
        add = ["update-index", "-z", "--index-info"]
        return self.git(add, ["write-tree"], text=text).strip()

    def apply(self, patch: str) -> str:
        """Returns the tree of `BASE` with a stored patch, which may be "none"."""
        if patch == "none":
            return BASE
        diff = os.fsdecode(self.workspace.read_bytes(f"patches/{patch}.patch"))
        apply = ["apply", "--cached", "--whitespace=nowarn"]
        return self.git(["read-tree", BASE], apply, ["write-tree"], text=diff).strip()

    def diff(self, old: str, new: str) -> str:
        """Returns the diff between two trees, including binary files."""
        return self.git(["diff-tree", "-p", "--binary", old, new])

    def read_blob(self, entry: str) -> bytes:
        """Returns the contents of a stored file."""
        return os.fsencode(self.git(["cat-file", "blob", entry.split()[1]]))

    def write_blob(self, contents: bytes, like: str) -> str:
        """Stores a file with the mode of the entry `like`; returns its entry."""
        blob = self.git(["hash-object", "-w", "--stdin"], text=os.fsdecode(contents))
        mode = like.split()[0] if like else "100644"
        return f"{mode} {blob.strip()} 0"

    def check_out(self, patch: str, folder: Path) -> None:
        """Fills a folder with a patch's code."""
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        self.git(["read-tree", "--reset", "-u", self.apply(patch)], folder=folder)

    def make_checkout(self, folder: Path) -> None:
        """Makes a folder a git checkout of the baseline's commit.

        Programs ask git for their commit or their root, which would otherwise be that
        of the user's checkout around the study.
        """
        commit = self.git(["rev-parse", arm_name(0)])
        git = folder / ".git"
        hashes = "sha1" if len(commit.strip()) == 40 else "sha256"
        _run([*_init_command(hashes), str(folder)])
        (git / "objects/info/alternates").write_text(f"{self.path}/objects\n")
        (git / "HEAD").write_text(commit)
        if (self.path / "shallow").exists():
            shutil.copy(self.path / "shallow", git)
        _run([*self.command(folder, git / "index"), "read-tree", commit.strip()])

    def ensure_tree(self, patch: str, protected: list[str]) -> Path:
        """Returns a checkout of the code with a patch, and creates it if it is missing.

        Configs are read from this checkout. `patch` is a patch's id, or "none". Raises
        `ToolError` if the patch tampers with the measurement; see `tampering`.
        `protected` has the patterns of the files that a patch may not change.
        """
        base = self.workspace.root / self.folder / patches.SNAPSHOT
        tree = base
        if patch != "none":
            project = Path(self.folder).name or base.name
            tree = self.workspace.root / f"trees/{patch}-{project}"
        if not tree.is_dir():
            if tree != base:
                self.ensure_tree("none", protected)  # the patch is compared with it
            self.check_out(patch, staging := tree.with_name(f".{tree.name}"))
            names = patches.changed_files(self.diff(BASE, self.apply(patch)))
            tampering.check_files(base, staging, names, patches.editable(protected))
            staging.rename(tree)
        return tree

    def commit(self, branch: str, parent: str, changes: Entries, message: str) -> None:
        """Points a branch to a new commit on `parent`, which is "" for a first one."""
        tree = self.write_tree((self.read_tree(parent) if parent else {}) | changes)
        argv = ["commit-tree", tree, *(["-p", parent] if parent else [])]
        commit = self.git(argv, text=self.workspace.redact(message)).strip()
        self.git(["update-ref", f"refs/heads/{branch}", commit])


def compare_entries(old: Entries, new: Entries) -> Entries:
    """Returns the entries of `new` that differ; that of a removed file is empty."""
    return {n: new.get(n, "") for n in sorted(old | new) if old.get(n) != new.get(n)}


def _init_command(hashes: str) -> list[str]:
    return [
        "env",
        "-uGIT_DIR",
        "git",
        "init",
        "--template=",
        f"--object-format={hashes}",
    ]


def _parse_entries(listing: str) -> Entries:
    rows = (row.partition("\t") for row in listing.split("\0") if row)
    return {name: entry for entry, _, name in rows}


def _run(command: list[str], text: str = "") -> str:
    process = subprocess.run(command, input=os.fsencode(text), capture_output=True)
    if process.returncode != 0:
        reason = process.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise ToolError(f"git failed in the study's repository: {reason}")
    return os.fsdecode(process.stdout)
