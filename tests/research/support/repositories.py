"""Git repositories of a few files, and the check of their last commit."""

from jaxlab.research import verbs
from tests.research.support.projects import GIT, shell


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def commit(folder, files):
    write_files(folder, files)
    shell(f"cd {folder} && git add -A 2>&1 && {GIT} commit -qm Change")


def create_repository(folder, files):
    shell(f"git init -q {folder}")
    commit(folder, files)
    return folder


def read_tree(folder):
    paths = [p for p in folder.rglob("*") if "jaxlab-compare" not in p.parts]
    return {path: path.read_bytes() for path in paths if path.is_file()}


def check(folder):
    """Returns the result of the guide's check, which must leave a checkout as it is."""
    before = read_tree(folder)
    try:
        config = str(folder / "fit.toml")
        return verbs.compare("HEAD^", "HEAD", config, 3, require="not-worse")
    finally:
        assert read_tree(folder) == before
