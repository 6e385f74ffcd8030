"""Imports the user's BibTeX files and PDFs, for agents to read and cite.

`jaxlab research library add refs.bib paper.pdf` stores them in the user's library
(`library.user_library_dir`). BibTeX is normalized to UTF-8, one entry per file, safe
keys and no TeX commands.
"""

import logging
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.research import pdf
from jaxlab.research.literature import library
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import Ref, ToolError
from jaxlab.system.files import require_local, write_bytes
from jaxlab.system.parsing import decode_text

FIELDS = (
    *("author", "editor", "title", "journal", "booktitle", "publisher", "school"),
    *("institution", "volume", "number", "pages", "year", "doi", "eprint", "url"),
)
FIELD_ALIASES = {"journaltitle": "journal", "date": "year"}
"""Maps biblatex field names to BibTeX's."""
TYPE_ALIASES = {"online": "misc", "thesis": "phdthesis", "report": "techreport"}
MAX_TITLE_LINES = 6


class Reference(NamedTuple):
    """A normalized bibliography entry."""

    key: str
    title: str
    bibtex: str
    note: str
    """The abstract or annotation, or a placeholder."""


def add_files(files: Sequence[str | Path], library_dir: Path) -> list[str]:
    """Adds .bib and .pdf files to a library, and returns one report line per entry.

    A PDF is attached to the entry whose key is its name or whose title is on its first
    page. `library_dir` is created if missing. Raises `UserError` if a file is missing
    or has another type, or if a PDF has no entry.
    """
    if not files:
        raise UserError("pass the .bib or .pdf files to add")
    paths = [require_local(file, "a file to add") for file in files]
    for path in paths:
        if not path.is_file():
            raise UserError(f"{path}: no such file")
        if path.suffix.lower() not in (".bib", ".pdf"):
            raise UserError(f"{path} is neither .bib nor .pdf")
    library_dir.mkdir(parents=True, exist_ok=True)
    report: list[str] = []
    for path in paths:
        if path.suffix.lower() == ".bib":
            try:
                text = decode_text(path.read_bytes(), "strict")
            except UnicodeDecodeError:
                raise UserError(f"{path} is not UTF-8; save it as such") from None
            references, errors = parse_bibtex(text)
            report += [f"{path.name}: {error}" for error in errors]
            report += [_store_entry(reference, library_dir) for reference in references]
    report += [_store_pdf(p, library_dir) for p in paths if p.suffix.lower() == ".pdf"]
    return report


def parse_bibtex(text: str) -> tuple[list[Reference], list[str]]:
    """Parses BibTeX into references, and one error message per invalid entry."""
    try:
        from bibtexparser.entrypoint import parse_string
        from bibtexparser.middlewares import LatexDecodingMiddleware
    except ImportError:
        raise UserError(format_missing_extra("a bibliography", "research")) from None
    logging.getLogger("bibtexparser").setLevel(logging.CRITICAL)  # errors are returned
    decoding = LatexDecodingMiddleware(keep_braced_groups=True)
    bibliography = parse_string(text, append_middleware=[decoding])
    references = []
    errors = []
    for entry in bibliography.entries:
        raw = {field.key.lower(): str(field.value) for field in entry.fields}
        if "title" in raw:
            references.append(normalize_entry(entry.entry_type, entry.key, raw))
        else:
            errors.append(f"{entry.key!r} has no title")
    for block in bibliography.failed_blocks:
        start = " ".join((block.raw or "").split())[:50]
        why = str(block.error or "").split("\n")[0].rstrip(".") or "cannot be read"
        errors.append(f"line {(block.start_line or 0) + 1}: {why} ({start} ...)")
    return references, errors


def normalize_entry(kind: str, key: str, raw: dict[str, str]) -> Reference:
    """Returns an entry with a safe key, the `FIELDS` of `raw`, and no TeX commands."""
    fields = {}
    for name, value in raw.items():
        name = FIELD_ALIASES.get(name, name)
        if name in FIELDS:
            fields.setdefault(name, value if name == "url" else _sanitize_tex(value))
    if "pages" in fields:
        fields["pages"] = re.sub("[-–]+", "--", fields["pages"])
    if year := re.match(r"\d{4}", fields.get("year", "")):
        fields["year"] = year[0]
    if "journal" in fields or "booktitle" in fields:
        fields.pop("url", None)
    key = re.sub(r"[^\w.+-]+", "-", key, flags=re.ASCII)[:60]
    key = key if library.KEY_PATTERN.fullmatch(key) else f"ref-{key}"[:60]
    kind = TYPE_ALIASES.get(kind.lower(), kind.lower())
    rows = [f"  {name} = {{{fields[name]}}},\n" for name in FIELDS if name in fields]
    title = re.sub(r"[{}]", "", fields["title"])
    note = raw.get("abstract") or raw.get("annote") or raw.get("annotation")
    note = note or "Of this work the library has the entry alone, and not the text."
    bibtex = f"@{kind}{{{key},\n{''.join(rows)}}}\n"
    return Reference(key, title, bibtex, note)


def _sanitize_tex(value: str) -> str:
    if '" #' in value:  # string concatenation, which the parser does not resolve
        value = re.sub(r'"?\s*#\s*"?', "", value).strip('"')
    value = value.replace("^2", "²").replace("^3", "³")
    value = re.sub(r"[\\$^]|\s+", lambda m: " " if m[0].isspace() else "", value)
    return re.sub(r"([&%#_])", r"\\\1", value.replace("~", " ")).strip()


def _choose_key(reference: Reference, titles: dict[str, str]) -> str:
    """Returns an entry's key, with a letter added if another work has that."""
    for letter in ("", *"bcdefghijkl"):
        key = reference.key + letter
        if titles.get(key) in (None, normalize_title(reference.title)):
            return key
    raise UserError(f"too many works have the key {reference.key}; choose another")


def _store_entry(reference: Reference, library_dir: Path) -> str:
    """Stores an entry, unless one with the same key and title exists."""
    titles = _read_titles(library_dir)
    key = _choose_key(reference, titles)
    if key not in titles:
        text = reference.bibtex.replace(f"{{{reference.key},", f"{{{key},", 1)
        (library_dir / f"{key}.bib").write_text(text, encoding="utf-8")
        note = f"{reference.title}\n\n{reference.note}\n"
        (library_dir / f"{key}.md").write_text(note, encoding="utf-8")
    return f"{key}: {reference.title}{' (already present)' if key in titles else ''}"


def _store_pdf(path: Path, library_dir: Path) -> str:
    body = path.read_bytes()
    try:
        first_page = pdf.extract_text(body).split("[page 2 of ")[0]
    except ToolError as error:
        raise UserError(f"{path}: {error}") from None
    titles = _read_titles(library_dir)
    keys = [path.stem] if path.stem in titles else _match_titles(first_page, titles)
    if len(keys) > 1:
        raise UserError(
            f"the first page of {path} has the titles of {' and '.join(keys)}; name "
            f"the file after its entry, as in {keys[0]}.pdf"
        )
    if not keys:
        raise UserError(
            f"{path} has no entry; also pass a .bib file with one whose title heads "
            f"its first page or whose key is {path.stem}"
        )
    (key,) = keys
    target = library_dir / f"{key}.pdf"
    if key != path.stem and target.exists() and target.read_bytes() != body:
        raise UserError(
            f"{path} has the title of {key}, which has another PDF; to replace that, "
            f"name the file {key}.pdf"
        )
    write_bytes(target, body)
    return f"{key}: attached {path.name}"


def _match_titles(page: str, titles: dict[str, str]) -> list[str]:
    """Returns the keys of the entries whose title appears on a PDF's page.

    `titles` has the normalized titles by key. A title must fill one or more whole lines
    of `page`. A matching title is ignored if it is part of another one that matches.
    """
    lines = [normalize_title(line) for line in page.splitlines()]
    spans = {
        "".join(lines[start : start + count])
        for start in range(len(lines))
        for count in range(1, MAX_TITLE_LINES + 1)
    }
    matches = {title for title in titles.values() if title and title in spans}
    longest = {x for x in matches if not any(x in other for other in matches - {x})}
    return [key for key, title in titles.items() if title in longest]


def write_reference(workspace: Workspace, reference: Reference) -> list[Ref]:
    """Makes a reference citable in one study, replacing an entry of the same key."""
    path = f"library/{reference.key}"
    note = f"{reference.title}\n\n{reference.note}\n"
    is_new = not workspace.exists(f"{path}.bib") or not workspace.exists(f"{path}.md")
    refs = [workspace.write_text(f"{path}.md", note)] if is_new else []
    return [*refs, workspace.write_text(f"{path}.bib", reference.bibtex)]


def _read_titles(folder: Path) -> dict[str, str]:
    entries = library.user_entries(folder)
    return {key: normalize_title(entry.title) for key, entry in entries.items()}


def normalize_title(text: str) -> str:
    """Returns the letters and digits by which titles are compared."""
    return re.sub(r"[\W_]+", "", text.lower())
