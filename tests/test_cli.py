"""The `jaxlab` command, and the output and errors that all commands share."""

import ast
import importlib
import json
import logging
import os
import re
import select
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from jaxlab import cli, config
from jaxlab.commands import COMMANDS
from jaxlab.errors import EXTRAS, explain_missing_module
from jaxlab.system import allocator, package
from jaxlab.system.flags import config_help
from tests.support.package import ROOT, Installed

PROGRAM = """
import sys
from jaxlab.cli import run_main
run_main(lambda arguments: (print("step 1"), sys.stdin.read()), [])
"""


def test_lines_reach_a_pipe_while_the_program_runs():
    env = {k: v for k, v in os.environ.items() if k != "PYTHONUNBUFFERED"}
    command, pipe = [sys.executable, "-c", PROGRAM], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=env) as process:
        assert process.stdin and process.stdout
        ready, _, _ = select.select([process.stdout], [], [], 60)
        process.stdin.close()
        assert ready and process.stdout.readline() == b"step 1\n"


@pytest.fixture
def jaxlab(capsys, tmp_path, monkeypatch):
    """Runs the command in an empty folder; returns exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)

    def call(*words):
        with pytest.raises(SystemExit) as end:
            cli.run_main(cli.run_command, [*map(str, words)])
        return end.value.code, *capsys.readouterr()

    return call


def test_help_lists_every_command(jaxlab):
    code, output, errors = jaxlab("--help")
    assert (code, errors) == (0, "") and jaxlab() == (0, output, "")
    assert all(
        f"  {name} " in output and what in output for name, what in COMMANDS.items()
    )
    assert "\n\nGUI agents:\n  env " in output
    modules = {path.stem for path in (ROOT / "jaxlab/commands").rglob("[!_]*.py")}
    assert modules == set(COMMANDS)


@pytest.mark.slow
def test_help_wraps_at_the_terminal_width(jaxlab, monkeypatch):
    monkeypatch.setenv("COLUMNS", "125")
    assert (
        "custom model or optimizer; it is executed" in jaxlab("generate", "--help")[1]
    )
    # Fields of fields, and inherited ones.
    output = jaxlab("train", "gpt_tiny", "--help-all")[1]
    assert "message.text selects a nested field" in output
    assert "None: the tokenizer's, rounded up to a multiple of 64" in output


@pytest.mark.slow
def test_train_help_uses_the_standard_terms(jaxlab):
    output = jaxlab("train", "gpt_tiny", "--help-all")[1]
    text = " ".join(output.replace("│", " ").split())
    terms = """batch size, sequence length, gradient accumulation, shard, resume,
        tensor-parallel, pipeline-parallel, FSDP, LoRA, rematerialization"""
    assert not [term for term in terms.split(",") if term.strip() not in text]


OWN_CONFIG = '''
from dataclasses import dataclass, field

from jaxlab.config import Run


@dataclass(frozen=True)
class Teacher:
    """The model to distill."""

    # softens its logits
    temperature: float = 2.0


def log_to_pager(folder):
    pass


@dataclass(frozen=True)
class Distillation(Run):
    batch_size: int = 3
    soft_weight: float = 0.5
    """weight of the teacher's targets"""
    own_teacher: Teacher = field(default_factory=Teacher)


def config():
    return Distillation(loggers=("jsonl", log_to_pager))
'''


@pytest.fixture
def train_help(jaxlab, monkeypatch):
    """Returns a function from `jaxlab train`'s arguments to its help, at 80 columns."""
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys, "path", [*sys.path])  # loading a config extends it
    Path("distill.py").write_text(OWN_CONFIG)

    def call(arguments):
        code, output, errors = jaxlab("train", *arguments.split())
        assert (code, errors) == (0, "")
        return output

    return call


def find_flags(text):
    """Returns the flags that start a row of a help text."""
    return set(re.findall(r"^[│| ] (--\w[\w.-]*)", text, re.MULTILINE))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [*sorted(path.stem for path in ROOT.glob("configs/*.py")), "distill.py", ""]
)
def test_train_help_fits_one_screen(train_help, name):
    lines = train_help(f"{name} --help").splitlines()
    assert 25 <= len(lines) <= 40
    assert max(map(len, lines)) <= 80


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "texts"),
    [
        (
            "gpt_tiny -h",
            ["--steps 1000 ", "--data.tokenizer bpe:2048 ", "lora, island"],
        ),
        ("--help", ["gpt_tiny", "`jaxlab configs`"]),
        ("gpt_tiny --help --optimizer noloco", ["--optimizer.inner.lr 0.005 "]),
        ("gpt_tiny --optimizer gossip --help optimizer.inner", ["--optimizer.bits"]),
        ("gui_pix --help", ["--envs.tasks click check enter ", "curation"]),
        (
            "distill.py --help",
            ["--batch-size 3 ", "--soft-weight 0.5 ", "teacher's", "own-teacher"],
        ),
        ("distill.py --help own_teacher", ["temperature FLOAT", "softens its logits"]),
        ("distill.py --help general", ["--soft-weight FLOAT", "log_to_pager"]),
    ],
)
def test_train_help_describes_the_given_config(train_help, arguments, texts):
    output = train_help(arguments)
    assert [text for text in texts if text not in output] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["distill.py", "gpt_noloco", "gui_web", "gui_smolvlm"])
def test_each_flag_is_in_exactly_one_section(train_help, name):
    summary = train_help(f"{name} --help")
    sections = summary.partition("Sections:")[2].replace(",", " ").split()
    by_section = [find_flags(train_help(f"{name} --help {x}")) for x in sections]
    all_flags = find_flags(train_help(f"{name} --help-all"))
    assert len(all_flags) > 80
    assert sorted(flag for flags in by_section for flag in flags) == sorted(all_flags)
    assert find_flags(summary) - all_flags == {"--optimizer", "--help", "--help-all"}
    assert not all_flags & {"--batch", "--page", "--optimizer.decay-share"}


@pytest.mark.slow
def test_each_usual_flag_exists_in_a_shipped_config(train_help):
    names = "gpt_islands", "gpt_noloco", "gui_pix"
    summaries = "".join(train_help(f"{name} --help") for name in names)
    usual = {f"--{path.replace('_', '-')}" for path in config_help.USUAL_FIELDS}
    assert usual <= find_flags(summaries)
    assert all(text in summaries for text in config_help.USUAL_FIELDS.values())


@pytest.mark.parametrize(
    "words, part",
    [
        (["trian"], "no command 'trian'; did you mean 'train'?"),
        (["xyz"], "no command 'xyz'; there are train, generate, eval"),
        (["train"], "such as: jaxlab train gpt_tiny --steps 60"),
        (["train", "gpt_tinny"], "no config file gpt_tinny; did you mean 'gpt_tiny'?"),
        (["train", "configs/gpt_tinny.py"], "did you mean 'gpt_tiny.py'?"),
        (["train", "nonsense"], "`jaxlab configs` lists"),
        (["train", "elsewhere/gpt_tiny.py"], "no config file elsewhere/gpt_tiny.py"),
        (["train", "gpt_tiny", "--help", "modle"], "this config has general, model, i"),
        (["train", "gui_pix", "--help=island"], "this config has general, policy, c"),
        (["configs", "copy"], "usage: jaxlab configs, or jaxlab configs copy NAME"),
        (["configs", "copy", "gpt_tinny"], "did you mean 'gpt_tiny'?"),
    ],
)
def test_usage_errors_are_one_line_with_a_remedy(jaxlab, words, part):
    code, output, errors = jaxlab(*words)
    assert (code, output, errors.count("\n")) == (2, "", 1)
    assert errors.startswith("error: ") and part in errors


# ------------------------------------------------------------------ configs


def test_configs_are_listed_with_their_first_lines(jaxlab):
    code, output, _ = jaxlab("configs")
    assert code == 0
    for path in (ROOT / "configs").glob("*.py"):
        first = (ast.get_docstring(ast.parse(path.read_text())) or "").splitlines()[0]
        assert f"{path.stem} " in output and first in output


@pytest.mark.parametrize("form", ["gpt_tiny", "gpt_tiny.py", "configs/gpt_tiny.py"])
def test_a_shipped_config_is_found_by_name_unless_a_file_has_it(jaxlab, form):
    shipped = config.load(ROOT / "configs/gpt_tiny.py")
    assert config.load(form) == shipped
    own = Path(form).with_suffix(".py")
    own.parent.mkdir(exist_ok=True)
    code, output, _ = jaxlab("configs", "copy", "gpt_tiny", own)
    assert code == 0 and f"jaxlab train {own}" in output
    own.write_text(own.read_text().replace("steps=", "seed=7, steps="))
    assert config.load(form).seed == 7
    code, _, errors = jaxlab("configs", "copy", "gpt_tiny", own)
    assert code == 1 and f"{own} exists" in errors and config.load(form).seed == 7


# --------------------------------------------------- as a wheel installs it


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    return Installed(tmp_path_factory.mktemp("site"))


PROBE = """
import os, sys
from jaxlab import config as jaxlab_config

def config():
    print(jaxlab_config.__file__, os.environ.get("GLIBC_TUNABLES"), file=sys.stderr)
    return jaxlab_config.Run(data=jaxlab_config.Data(corpus="text"))
"""


@pytest.mark.slow
def test_installed_package_trains_shipped_configs_from_any_folder(installed, tmp_path):
    """It also re-executes itself with tuned malloc settings."""
    (tmp_path / "text").mkdir()
    (tmp_path / "text/a.txt").write_text("words")
    (tmp_path / "jaxlab").symlink_to(ROOT / "jaxlab")  # a second copy, to be ignored
    (tmp_path / "probe.py").write_text(PROBE)
    corpus = ("--data.corpus", "text", "--dry-run")
    result = installed("train", "gpt_tiny", *corpus, cwd=tmp_path)
    assert json.loads(result.stdout)["config"]["out"] == "runs/gpt_tiny", result.stderr
    variables = {allocator.MODE_ENV: "", "GLIBC_TUNABLES": "", "JAX_PLATFORMS": "cpu"}
    result = installed("train", "probe", "--dry-run", cwd=tmp_path, **variables)
    file, tunables = result.stderr.split()
    assert file.startswith(installed.environment["PYTHONPATH"])
    assert ("glibc.malloc.trim_threshold" in tunables) == allocator._has_glibc()


@pytest.mark.slow
def test_subprocess_uses_the_same_package(installed, tmp_path):
    """The working directory may hold a checkout, and the package may be in one."""
    program = "import subprocess; from jaxlab.system import package;"
    program += "subprocess.run(package.jaxlab_command('configs', 'copy', 'none'))"
    for folder in (ROOT, tmp_path):
        result = subprocess.run(
            [sys.executable, "-P", "-c", program],
            cwd=folder,
            env=installed.environment,
            capture_output=True,
            text=True,
        )
        assert "no config file none" in result.stderr
    assert package.jaxlab_command("train")[-3:] == ["-m", "jaxlab", "train"]


# ------------------------------------------------------------------- extras


@pytest.mark.parametrize("extra, modules", EXTRAS.items())
def test_missing_extra_error_gives_the_install_command(extra, modules, capsys):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert extra in extras["optional-dependencies"]

    def main(arguments):
        raise ModuleNotFoundError("no", name=f"{modules[0]}.part")

    with pytest.raises(SystemExit) as end:
        cli.run_main(main, [])
    errors = capsys.readouterr().err
    assert end.value.code == 1 and errors.count("\n") == 1
    assert f"{modules[0]} needs the extra {extra}: " in errors
    assert errors.endswith(f" pip install '.[{extra}]'\n")
    with pytest.raises(ModuleNotFoundError):
        cli.run_main(lambda arguments: importlib.import_module("no_such_module"), [])


def test_command_without_the_required_packages_gives_the_install_command():
    command = [sys.executable, "-S", "-E", "-m", "jaxlab", "train", "gpt_tiny"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 1
    assert re.fullmatch(r"error: the module .* run pip install \. .*\n", result.stderr)


def test_every_required_package_has_a_remedy():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    names = {re.split(r"[^\w-]", line)[0] for line in project["dependencies"]}
    modules = {
        "nvidia-ml-py": "pynvml",
        "orbax-checkpoint": "orbax",
        "pillow": "PIL",
        "pyzmq": "zmq",
    }
    for name in names - {"py-spy"}:  # a program
        message = explain_missing_module(modules.get(name, name.replace("-", "_")))
        assert "--no-deps" in (message or ""), name
    assert explain_missing_module("jax.no_such_module") is None


@pytest.mark.parametrize("platform", ["cpu", "cuda"])
def test_cuda_plugin_failure_is_one_line_without_a_gpu(platform, caplog, monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", platform)
    logger = logging.getLogger("jax._src.xla_bridge")
    monkeypatch.setattr(logger, "filters", [])

    def log_failure(_):
        message = "Jax plugin configuration error: Exception when calling %s"
        error = RuntimeError("Unable to load cuPTI")
        logger.error(message, "jax_plugins.xla_cuda13.initialize()", exc_info=error)

    with pytest.raises(SystemExit):
        cli.run_main(log_failure, [])
    assert ("no NVIDIA GPU" in caplog.text) == (platform == "cpu")
    assert ("cuPTI" in caplog.text) == (platform == "cuda")
