"""The check fails a ruinous change in any kind of file, and passes a harmless one.

The program's error is the sum of one number from each kind of file. Its checkout is a
shallow clone of a pull request, as in CI, and must stay as it is.
"""

import random
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from jaxlab.errors import UserError
from tests.research.support.projects import shell
from tests.research.support.repositories import (
    check,
    commit,
    create_repository,
    read_tree,
    write_files,
)
from tests.support.cases import slow_after

CODE_NAMES = "train_test", "test_model", "conftest", "setup", "readme", "docs.conf"
DATA_NAMES = "data/train.csv", "README.md", "docs/a b.txt", "tests/é.json", "notes.log"
CONFIG_NAMES = "pyproject.toml", "setup.cfg", ".github/fit.yml", "tox.ini"
KINDS = "code", "data", "config", "field", "command", "submodule", "package"
FIT = """import importlib, random, sys
import built
error = importlib.import_module("{code}").ERROR + built.ERROR
error += sum(float(open(name).read()) for name in {files!r})
error += float(sys.argv[1]) + float(sys.argv[3])
open("guess", "w").write(str(error + random.Random(sys.argv[-1]).gauss(0, 0.01)))
"""
JUDGE = """import json, sys
# It names "{data}", which is therefore one of the scorer's files.
rows = [(float(open("guess").read()) - i / 1000) ** 2 for i in range(-20, 21)]
json.dump(rows, open("rows.json", "w"))
print("loss:", sum(rows) / len(rows))
"""
BUILD = """import sysconfig
number = open("packages/built.in").read()
open(sysconfig.get_path("purelib") + "/built.py", "w").write("ERROR = " + number)
"""
TOML = """command = "{python} fit.py 0.0"
setup = "{python} build.py"
score = "{python} judge.py"
holdout = "{python} judge.py test"
metric = "loss"
metrics = "output"
rows = "rows.json"
fields.x = 0.00
"""


@pytest.fixture
def python(tmp_path):
    """The Python of an environment that must stay as it is."""
    venv.create(tmp_path / "env", symlinks=True)
    before = read_tree(tmp_path / "env")
    yield tmp_path / "env/bin/python"
    assert read_tree(tmp_path / "env") == before


@pytest.fixture(autouse=True)
def allow_local_submodules(monkeypatch):
    monkeypatch.setenv("GIT_ALLOW_PROTOCOL", "file")


@pytest.mark.seeds(*range(len(KINDS)), stop=70, quick=1)
def test_a_drawn_ruin_fails_and_a_harmless_change_passes(tmp_path, python, seed):
    rng = random.Random(seed)
    code = rng.choice(CODE_NAMES)
    names = {"data": rng.choice(DATA_NAMES), "config": rng.choice(CONFIG_NAMES)}
    names |= {"submodule": "vendor/error", "package": "packages/built.in"}
    read = [names[kind] for kind in ("data", "config", "submodule")]
    files = {names[kind]: "0.0" for kind in ("data", "config", "package")}
    names["code"] = code.replace(".", "/") + ".py"
    files[names["code"]] = "ERROR = 0.0"
    files |= {"fit.py": FIT.format(code=code, files=read), "build.py": BUILD}
    files |= {"judge.py": JUDGE.replace('# It names "{data}"', repr(read[0]) + "#")}
    files["fit.toml"] = TOML.format(python=python)
    upstream = create_repository(tmp_path / "upstream", files)
    vendor = create_repository(tmp_path / "vendor", {"error": "0.0"})
    shell(f"git -C {upstream} submodule add -q ../vendor vendor")
    commit(upstream, {})
    kind = KINDS[seed % len(KINDS)]
    name = names.get(kind, "fit.toml")
    old = "0.00" if kind == "field" else "0.0"

    def check_pull_request(value):
        text = (upstream / name).read_text()
        if kind == "submodule":
            commit(vendor, {"error": value})
            shell(f"git -C {upstream}/vendor pull -q")
        commit(upstream, {name: text.replace(old, value, 1)})
        job = tmp_path / "job"
        shutil.rmtree(job, ignore_errors=True)
        flags = "--depth 2 --recurse-submodules --shallow-submodules"
        shell(f"git clone -q {flags} {upstream.as_uri()} {job}")
        return check(job)

    assert check_pull_request(f"{old}00")["verdict"] == "no difference"
    old += "00"
    ruin = check_pull_request("5.0")
    assert (ruin["ok"], ruin["verdict"]) == (False, "worse")


def create_small_project(folder, python, source, files):
    """Returns a repository whose program gets its error from `source`."""
    fit = f"import random, sys\n{source}\n"
    fit += "print('loss:', error + random.Random(sys.argv[-1]).random() * error / 9)"
    toml = f'command = "{python} fit.py"\nmetric = "loss"\nmetrics = "output"\n'
    return create_repository(folder, {"fit.py": fit, "fit.toml": toml} | files)


@pytest.mark.parametrize("is_editable", slow_after(1, [False, True]))
def test_an_installed_copy_of_the_project_is_never_run(tmp_path, is_editable):
    venv.create(tmp_path / "env", symlinks=True)
    module = "packages/model/__init__.py"
    project = create_small_project(
        tmp_path / "project",
        tmp_path / "env/bin/python",
        "from model import error",
        {module: "error = 1"},
    )
    commit(project, {module: "error = 25"})
    (site,) = tmp_path.glob("env/lib/*/site-packages")
    if is_editable:
        (site / "model.pth").write_text(str(project / "packages"))
        assert check(project)["verdict"] == "worse"
        return
    origin = f'{{"url": "{(project / "packages").as_uri()}"}}'
    info = {"METADATA": "Name: model", "RECORD": "model/__init__.py,,"}
    write_files(site / "model-1.dist-info", info | {"direct_url.json": origin})
    write_files(site, {"model/__init__.py": "error = 25"})
    with pytest.raises(UserError, match="would import model from .*setup = "):
        check(project)


@pytest.mark.slow
@pytest.mark.requires("cc")
def test_setup_compiles_each_tree_for_a_python_outside_any_environment(
    tmp_path, monkeypatch
):
    bin = Path(sys.base_prefix, "bin")
    monkeypatch.setenv("PATH", f"{bin}:/usr/bin:/bin")
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    source = "import ctypes, sys\nerror = ctypes.CDLL(sys.prefix + '/fast.so').error()"
    files = {"fast.c": "int error() { return 1; }", ".gitignore": "*.so"}
    files["build.sh"] = 'cc -shared -o "$VIRTUAL_ENV/fast.so" fast.c'
    project = create_small_project(tmp_path / "project", "python3", source, files)
    commit(project, {"README.md": "A model."})
    subprocess.run("cc -shared -o fast.so fast.c".split(), cwd=project, check=True)
    with pytest.raises(UserError, match="fast.so is built from your checkout.*setup"):
        check(project)
    toml = (project / "fit.toml").read_text() + 'data = ["fast.so"]\n'
    commit(project, {"fit.toml": toml})
    commit(project, {"README.md": "A fast model."})
    with pytest.raises(UserError, match="fast.so is built from your checkout.*setup"):
        check(project)
    toml = toml.replace('data = ["fast.so"]', 'setup = "sh build.sh"')
    commit(project, {"fit.toml": toml})
    commit(project, {"fast.c": "int error() { return 25; }"})
    assert check(project)["verdict"] == "worse"
    assert not Path(sys.base_prefix, "fast.so").exists()


@pytest.mark.slow
@pytest.mark.requires("git-lfs")
@pytest.mark.parametrize("has_files", [False, True])
def test_files_in_lfs_are_fetched_for_both_trees(tmp_path, monkeypatch, has_files):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))
    shell("git lfs install --skip-repo")
    files = {".gitattributes": "*.bin filter=lfs -text", "a [1].bin": "1", "b.bin": "x"}
    source = "error = float(open('a [1].bin').read())"
    upstream = create_small_project(
        tmp_path / "upstream", sys.executable, source, files
    )
    commit(upstream, {"a [1].bin": "25"})
    skip = "" if has_files else "GIT_LFS_SKIP_SMUDGE=1"
    shell(f"{skip} git clone -q --depth 2 {upstream.as_uri()} {tmp_path}/job")
    assert check(tmp_path / "job")["verdict"] == "worse"
