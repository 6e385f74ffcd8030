import json

import pytest


@pytest.fixture
def report(tmp_path, capsys):
    """Returns a function that analyzes lines; it returns the summary and findings."""
    # --check-types must be set up before jaxlab is imported.
    from jaxlab.commands.analyze import main

    def analyze(lines, *flags):
        path = tmp_path / "train.log"
        path.write_text("".join(line + "\n" for line in lines))
        main([str(path), "--json", *flags])
        result = json.loads(capsys.readouterr().out)
        return result["summary"], result["findings"]

    return analyze
