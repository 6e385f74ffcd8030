"""Runs the documentation's examples, and checks the commands and files that it names.

A page's ```python blocks run in order as one program, in a folder that has only the
repository's scripts, configs and docs. A block that cannot run here has a title
(```python title="on 8 GPUs"). Shell commands are checked but not run.

`make docs` checks links, and that the API reference has every public name.
"""

import dataclasses
import inspect
import re
import shlex
from pathlib import Path

import pytest

from docs.command_help import format_reference
from jaxlab import config
from jaxlab.commands import COMMANDS
from jaxlab.system.package import shipped_configs
from tests.e2e.components import check_snippet_output
from tests.support import ROOT
from tests.support.examples import run_examples
from tests.support.markdown import blocks, commands, join_python_blocks

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES.append(ROOT / "tests/further_examples.md")


def check_command(command: str, targets: set[str], root: Path) -> str | None:
    """Returns an error if a command names a missing target, script or config."""
    argv = command.split("#")[0].split()
    if argv[:1] == ["make"]:
        words = shlex.split(command, comments=True)[1:]
        goals = [w for w in words if "=" not in w and not w.startswith("-")]
        missing = [goal for goal in goals if goal not in targets]
        return f"no target {missing[0]} in the Makefile" if missing else None
    if argv[:3] == ["python", "-m", "jaxlab"]:
        argv = argv[2:]
    if argv[:1] == ["jaxlab"]:
        return check_jaxlab_command(argv[1:])
    if argv[:1] and argv[0].startswith("python"):
        own = ("scripts/", "configs/", "benchmarks/", "tests/", "examples/")
        if argv[1:2] == ["-m"]:
            argv[2] = argv[2].replace(".", "/") + ".py"
        paths = [w for w in argv[1:] if w.startswith(own)]
        missing = [path for path in paths if not (root / path).exists()]
        return f"{missing[0]} does not exist" if missing else None
    return None


def check_jaxlab_command(argv: list[str]) -> str | None:
    """Checks the arguments of `jaxlab`, including a supervised command's."""
    if argv[0] not in COMMANDS:
        return f"jaxlab has no command {argv[0]}"
    if argv[0] == "supervise" and "jaxlab" in argv:
        return check_jaxlab_command(argv[argv.index("jaxlab") + 1 :])
    if argv[:2] == ["overlap", "tune"]:
        argv = ["overlap", *argv[2:]]
    configs = {"train": argv[1:2], "overlap": argv[1:2]}.get(argv[0], [])
    configs += argv[2:3] if argv[:2] == ["configs", "copy"] else []
    named = [w for w in configs if not w.startswith("-") and "." not in w]
    missing = [w for w in named if w not in shipped_configs()]
    return f"there is no config {missing[0]}" if missing else None


def name(page: Path) -> str:
    return str(page.relative_to(ROOT))


def test_parses_blocks_and_commands():
    page = """
```python
x = 1
```
```python title="on 8 GPUs"
fail()
```
- in a list
  ```python
  if x:
      y = x
  ```
```bash
make train ARGS=--steps=1  # fast
python scripts/train.py \\
  configs/no.py
```
"""
    assert join_python_blocks(page).splitlines()[2] == "x = 1"
    assert join_python_blocks(page).splitlines()[9:11] == ["if x:", "    y = x"]
    assert "fail" not in join_python_blocks(page)
    make, train = [command for _, command in commands(page)]
    assert check_command(make, {"train"}, ROOT) is None
    assert check_command(make, {"test"}, ROOT) == "no target train in the Makefile"
    assert check_command(train.replace("scripts/train.py", ""), set(), ROOT) == (
        "configs/no.py does not exist"
    )
    for command, problem in {
        "jaxlab train gpt_tiny --steps 3": None,
        "jaxlab train runs/a/config.json": None,
        "python -m benchmarks.training.data": None,
        "python -m benchmarks.no": "benchmarks/no.py does not exist",
        "jaxlab trian gpt_tiny": "jaxlab has no command trian",
        "python -m jaxlab train gpt_tinny": "there is no config gpt_tinny",
        "jaxlab configs copy gpt_no .": "there is no config gpt_no",
        "jaxlab supervise --local 2 -- jaxlab train no": "there is no config no",
    }.items():
        assert check_command(command, set(), ROOT) == problem
    with pytest.raises(AssertionError, match="does not end"):
        blocks("```python\nx = 1\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "page", [p for p in PAGES if join_python_blocks(p.read_text()).strip()], ids=name
)
def test_examples_run(page, tmp_path):
    output = run_examples(join_python_blocks(page.read_text()), name(page), tmp_path)
    if name(page) == "README.md":
        check_snippet_output(output)


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=name)
def test_commands_exist(page):
    makefile = (ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, re.MULTILINE))
    problems = [
        f"{name(page)}, bash block of line {first}: {problem}"
        for first, command in commands(page.read_text())
        if (problem := check_command(command, targets, ROOT))
    ]
    assert not problems, "\n".join(problems)


@pytest.mark.slow
def test_files_named_in_the_architecture_exist():
    text = (ROOT / "docs/architecture.md").read_text()
    named = set(re.findall(r"[\w/]+\.py\b", text))
    missing = [
        path
        for path in named
        if not (ROOT / path).exists() and not [*(ROOT / "jaxlab").rglob(path)]
    ]
    assert len(named) > 20 and not missing


@pytest.mark.slow
def test_command_reference_has_each_commands_help():
    sections = re.split(r"^#+ jaxlab (.*)\n", format_reference(), flags=re.MULTILINE)
    helps = dict(zip(sections[1::2], sections[2::2], strict=True))
    assert helps.keys() > COMMANDS.keys()
    assert not [x for x in helps if f"jaxlab {x.split()[0]}" not in helps[x]]
    assert "--optimizer.bits" in helps["train gpt_gossip"]
    assert [x for x in helps if "  --model.layers " in helps[x]] == ["train"]
    for page in "troubleshooting.md", "glossary.md", "reference/environment.md":
        flags = re.findall(r"--[a-z][\w.-]+", (ROOT / "docs" / page).read_text())
        assert not [x for x in flags if x != "--debug" and x not in "".join(sections)]


@pytest.mark.slow
def test_environment_variables_are_those_of_the_source():
    find = re.compile(r"\bJAXLAB_[A-Z_]+").findall
    source = "".join(path.read_text() for path in (ROOT / "jaxlab").rglob("*.py"))
    page = (ROOT / "docs/reference/environment.md").read_text()
    assert set(find(page)) == set(find(source))


def test_model_page_has_each_option_with_its_default():
    def list_defaults(section, prefix=""):
        for field in dataclasses.fields(section):
            value = getattr(section, field.name)
            if dataclasses.is_dataclass(value):
                yield from list_defaults(value, f"{field.name}.")
            elif not field.name.startswith("_"):
                yield prefix + field.name, str(value)

    page = (ROOT / "docs/model.md").read_text()
    rows = re.findall(r"^\| `([\w.]+)` \| `(.*?)` \|", page, re.MULTILINE)
    assert sorted(rows) == sorted(list_defaults(config.GPT()))


def test_optax_page_names_each_transform():
    from jaxlab import optim

    transforms = {
        name
        for name in optim.__all__
        if inspect.isfunction(function := getattr(optim, name))
        and "GradientTransformation" in str(function.__annotations__.get("return"))
    }
    page = (ROOT / "docs/optax.md").read_text()
    assert len(transforms) >= 5 and not [x for x in transforms if f"`{x}" not in page]


def test_named_test_files_exist():
    text = "\n".join(page.read_text() for page in PAGES)
    named = set(re.findall(r"\btests/[\w/]+\.py\b", text))
    assert named and not [x for x in named if not (ROOT / x).exists()]


def test_only_the_page_on_upgrading_names_earlier_releases():
    release = re.compile(r"(jaxlab|release)\s+0\.\d|\b0\.\d\s+(or|and)\s+earlier")
    pages = [name(page) for page in PAGES if release.search(page.read_text())]
    assert pages == ["docs/upgrading.md"]


def test_readme_links_exist():
    """mkdocs checks the links of the other pages."""
    targets = re.findall(r"\]\((?!https:)([^)#]+)", (ROOT / "README.md").read_text())
    assert targets and not [path for path in targets if not (ROOT / path).exists()]
