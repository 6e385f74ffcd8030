"""Tests of the rules that tell a program's outputs from its code."""

import pytest

from jaxlab.research.patching import outputs

WRITTEN = ["out/model.pt", "out/config.json", "out/config.yaml", "out/hydra.yaml"]


@pytest.mark.parametrize(
    ("new", "stored", "written", "is_output"),
    [
        (["a/model.pt", "a/config.json", "a/hydra.yaml"], [], WRITTEN, True),
        ([], ["a/model.pt", "a/config.json"], WRITTEN, True),
        (["a/model.pt"], [], WRITTEN[:1], True),
        (["a/config.json"], [], WRITTEN, False),
        (["a/config.yaml", "a/hydra.yaml"], [], WRITTEN, False),
        ([], ["a/config.json"], WRITTEN[1:2], False),
        (["a/model.pt", "a/config.json", "a/b/net.py"], [], WRITTEN, False),
        (["a/model.pt", "a/config.json"], ["a/train.yaml"], WRITTEN, False),
    ],
)
def test_a_folder_of_configs_is_not_taken_for_outputs(new, stored, written, is_output):
    stored = ["fit.toml", *stored]
    folders = outputs.find_other_folders([*new, *stored], stored, written)
    assert folders == ["a"] * is_output


def test_a_written_file_stands_for_its_folder_unless_that_holds_sources():
    sources = ["fit.py", "conf/a.yaml", "src/net.py"]
    written = ["logs/2026/a.txt", "src/cache[1].npy", "conf/a.yaml", "src/out/b"]
    patterns = outputs.to_patterns(written, sources)
    names = ["logs/2027/b.txt", "logs/plot.py", *written[1:], *sources]
    assert [outputs.find_output(name, patterns) for name in names] == [
        *("logs", None, "src/cache[1].npy", None, "src/out"),
        *(None, None, None),
    ]


def test_bytecode_and_a_generated_script_are_outputs():
    assert outputs.find_output("src/__pycache__/a.pyc", []) == "src/__pycache__"
    patterns = outputs.to_patterns(["build/kernel.py"], ["fit.py"])
    assert outputs.find_output("build/kernel.py", patterns) == "build/kernel.py"
