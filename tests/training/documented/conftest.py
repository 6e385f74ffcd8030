import pytest


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    """Works in a folder with the files that the commands name."""
    # Imported here, as --check-types must be the first to import jaxlab.
    from tests.training.support.documented import write_inputs

    write_inputs(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
