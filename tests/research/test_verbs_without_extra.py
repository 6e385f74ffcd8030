"""A step that has been recorded returns its result, even if it cannot be plotted."""

import sys

import pytest

from jaxlab.research import verbs

PROGRAM = """
command = "echo loss={loss}"
metric = "loss"
metrics = "output"
seed = false

[fields]
loss = 2.0
"""


@pytest.mark.slow
def test_a_try_returns_its_result_without_matplotlib(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    loaded = [name for name in sys.modules if name.startswith("matplotlib.")]
    for name in ["matplotlib", *loaded]:
        monkeypatch.setitem(sys.modules, name, None)
    (tmp_path / "fit.toml").write_text(PROGRAM)
    verbs.open("study", "fit.toml")
    result = verbs.try_("study", "A lower loss", {"loss": 1.5})
    assert result["candidate"]["score"] == 1.5
    assert result["plot"] is None
    assert "matplotlib needs the extra research" in caplog.text
