"""Tests which files count as used by a program."""

from jaxlab.research.patching import usage
from jaxlab.research.patching.repository import BASE, Repository
from jaxlab.research.storage.workspace import open_workspace

USED = {
    "fit.toml": 'command = "sh scripts/run.sh"\nfiles = ["*.py"]  # not plot.py',
    "scripts/run.sh": "python -m lib.fit",
    "lib/__init__.py": "",
    "lib/fit.py": '''"""See plot.py."""
from . import model
plot = main(config_path="conf", help="a plot of the results")
glob("prompts/*.txt")
''',
    "lib/model.py": "import layers\nthis is not ( Python",
    "layers.py": "",
    "conf/model/small.yaml": "",
    "prompts/a.txt": "",
}
UNUSED = {"plot.py": "import style, layers", "style.py": "", "results.md": ""}
UNUSED |= {"scripts/upload.sh": "", "lib/export.py": ""}


def test_imports_and_paths_are_followed_and_prose_is_not(make_project):
    study = make_project(USED | UNUSED)
    repository = Repository(open_workspace(study, create=True))
    repository.create(study.parents[1], USED | UNUSED)
    tree = repository.read_tree(BASE)
    assert usage.select_used(repository, tree, tree, "fit.toml") == set(USED)


def test_module_of_the_same_name_in_another_folder_is_unused(make_project):
    used = {
        "fit.toml": 'command = "python -m lab.examples.mlp"',
        "lab/examples/mlp.py": "from . import plots\nfrom lab.deep import layers",
        "lab/examples/plots.py": "",
        "lab/deep/layers.py": "",
    }
    files = used | dict.fromkeys(
        ["lab/old/mlp.py", "old/plots.py", "old/layers.py"], ""
    )
    study = make_project(files)
    repository = Repository(open_workspace(study, create=True))
    repository.create(study.parents[1], files)
    tree = repository.read_tree(BASE)
    assert usage.select_used(repository, tree, tree, "fit.toml") == set(used)
