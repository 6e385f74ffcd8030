"""A newly shipped config changes the meaning of no recorded study's question."""

from jaxlab.research.experimentation.arms import config_path
from jaxlab.research.ideation.question_parser import resolve_config
from jaxlab.system import package
from tests.research.support.study import study


def test_a_new_config_can_be_named_but_makes_no_word_ambiguous(tmp_path, monkeypatch):
    with study(tmp_path / "ws", "?", shipped_configs=["gpt_tiny"]) as context:
        folder = tmp_path / "jaxlab/configs"
        folder.mkdir(parents=True)
        for name in [*package.shipped_configs(), "later_tiny"]:
            (folder / f"{name}.py").touch()
        monkeypatch.setattr(package, "PACKAGE", folder.parent)
        assert resolve_config("tiny", context) == "configs/gpt_tiny.py"
        assert config_path("later_tiny", context) == folder / "later_tiny.py"
        assert resolve_config("later_tiny", context) == "configs/later_tiny.py"
