"""Checks that code which tests share is in the `support` folders."""

import re

import pytest

from tests.support import ROOT

# Text search also finds the imports of programs that tests keep in strings.
DOTTED = re.compile(r"\btests(?:\.\w+)*\.(test_\w+)")
FROM = re.compile(r"from (?:tests|\.)[\w.]* import (?:\([^)]*|.*)")


@pytest.mark.slow
def test_no_module_imports_a_test_module():
    offenders = {}
    for path in (ROOT / "tests").rglob("*.py"):
        text = path.read_text()
        names = DOTTED.findall(text)
        names += re.findall(r"\btest_\w+", " ".join(FROM.findall(text)))
        if others := set(names) - {path.stem}:
            offenders[str(path.relative_to(ROOT))] = others
    assert not offenders, "move the shared code to a support folder"
