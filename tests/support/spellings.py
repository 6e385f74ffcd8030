"""The ways in which users spell the path of one folder."""

from pathlib import Path

_PREFIXES = {
    "parent": "../home/my runs/",
    "tilde": "~/my runs/",
    "link": "link/",
    "link and parent": "deep link/../",
    "slash": "./../work/link//",
}
SPELLINGS = list(_PREFIXES)


def enter_tree(root: Path, monkeypatch) -> Path:
    """Sets the working and home directories; returns the folder that `spell` means."""
    target = root / "home/my runs"
    (target / "inner").mkdir(parents=True, exist_ok=True)
    work = root / "work"
    if not work.exists():
        work.mkdir()
        (work / "link").symlink_to(target)
        (work / "deep link").symlink_to(target / "inner")
    monkeypatch.setenv("HOME", str(root / "home"))
    monkeypatch.chdir(work)
    return target


def spell(kind: str, name: str) -> str:
    """Returns a path to `name` in that folder; a name without a suffix is a folder."""
    slash = "/" if kind == "slash" and "." not in name else ""
    return _PREFIXES[kind] + name + slash
