"""A newly shipped config changes no text that a recorded study's agents saw."""

import pytest

from jaxlab.research import config_names
from jaxlab.research.experimentation.arms import config_path
from jaxlab.research.ideation.question_parser import QuestionError, resolve_config
from jaxlab.research.llm.context import study_prompt
from jaxlab.research.types import ToolError
from jaxlab.system import package
from tests.research.support.study import study


def test_a_new_config_can_be_named_but_changes_no_text(tmp_path, monkeypatch):
    options = {config_names.OPTION: ["gpt_tiny"]}

    def texts():
        with pytest.raises(ToolError) as by_path:
            config_path("nothing", context)
        with pytest.raises(QuestionError) as by_word:
            resolve_config("later", context)
        return study_prompt(options), str(by_path.value), str(by_word.value)

    with study(tmp_path / "ws", "?", **options) as context:
        before = texts()
        folder = tmp_path / "jaxlab/configs"
        folder.mkdir(parents=True)
        for name in [*package.shipped_configs(), "gpt_later"]:
            (folder / f"{name}.py").touch()
        monkeypatch.setattr(package, "PACKAGE", folder.parent)
        assert texts() == before and all("gpt_tiny" in text for text in before)
        assert config_path("gpt_later", context) == folder / "gpt_later.py"
        assert resolve_config("gpt_later", context) == "configs/gpt_later.py"
