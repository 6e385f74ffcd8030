"""Two trees have one hash only if a run cannot tell them apart."""

import pytest

from jaxlab.research.comparison import code_hashes

FIT = '"""See docs/a.md."""\nurl = "https://example.org/docs/"\n'


def hash_files(folder, texts, data=()):
    files = {}
    for name, text in texts.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        files[name] = code_hashes.read_file(path, f"100644 {text!a} 0")
    return code_hashes.hash_tree(files, data)


@pytest.mark.parametrize(
    "edits",
    [
        {"fit.py": FIT + "# A comment.\n"},
        {"fit.py": FIT.replace("\n", "\r\n").replace(" = ", "=")},
        {"fit.py": FIT.encode("utf-8-sig")},
        {"fit.py": ("# coding: latin-1\n# é\n" + FIT).encode("latin-1")},
        {"fit.toml": "x=1  # A comment."},
        {"docs/a.md": "New.", "docs/conf.py": "x = 1", "notes/b.rst": "New."},
        {".github/workflows/ci.yml": "on: push"},
    ],
)
def test_comments_and_documents_do_not_count(tmp_path, edits):
    files = {"fit.py": FIT, "fit.toml": "x = 1", "mkdocs.yml": "nav: [a.md]"}
    assert hash_files(tmp_path, files) == hash_files(tmp_path, files | edits)


@pytest.mark.parametrize(
    "code, name, old, new",
    [
        ("", "a.py", '"""Usage: a"""', '"""Usage: b"""'),
        ("", "a.py", "#!/usr/bin/python3\n", "#!/usr/bin/pypy\n"),
        ("", "a.py", "# /// script\n# x = 1\n# ///", "# /// script\n# x = 2\n# ///"),
        ("", "a.py", "x = 1", "x = 1.0"),
        ("", "a.py", "new syntax 1", "new syntax 2"),
        ("", "a.toml", "x = 1", "x = true"),
        ("", "input.txt", "a", "b"),
        ("", "data/a.md", "a", "b"),
        ("", "listed/a.md", "a", "b"),
        ("open('prompt.md')", "prompt.md", "a", "b"),
        ("os.listdir('corpus')", "corpus/a.md", "a", "b"),
        ("glob(f'{folder}/*.md')", "texts/a.md", "a", "b"),
        ("from docs.tools import plot", "docs/tools.py", "a", "b"),
    ],
)
def test_what_a_run_may_read_counts(tmp_path, code, name, old, new):
    data = ["listed/a.md"]
    before = hash_files(tmp_path, {"fit.py": code, name: old}, data)
    assert before != hash_files(tmp_path, {"fit.py": code, name: new}, data)
