"""Finds citations that an author typed, which no stored source backs.

Authors' names, a DOI or an arXiv number may accompany the key of the entry that has
them. Code and formulas are not checked.
"""

import re
import unicodedata
from collections.abc import Iterator, Mapping
from typing import Any

from jaxlab.research.writeup.markdown import syntax

REMEDY = (
    "write {cite:KEY} with the key of a stored entry, which `facts` lists; add the "
    "source first, or remove the citation"
)
_CITE = re.compile(r"\{cite:\s*([^{}:\s]*)")

# Accents are removed before these patterns apply.
_SURNAME = r"(?:Mc|Mac|Le|De|Di|[OD]['’])?[A-ZŁØĐ][a-zßłøđı]+(?:-[A-Z][a-z]+)?"
_YEAR = r"(?:19\d\d|20[0-3]\d)[a-z]?"
_AUTHORS = re.compile(
    rf"""(?<![\w-]) (?P<first>{_SURNAME}|[A-Z]\w+(?=,?\ et\.?\ al\b))
    (?: (?P<et_al>,?\ (?:et\.?\ al\b\.?|and\ (?:colleagues|co-?workers)))
      | (?P<coauthors>(?:,\ {_SURNAME}){{0,6}},?
          \ (?:and|&)\ (?:[a-z]{{2,3}}\ )?{_SURNAME})
    )? (?:['’]s)?
    (?: (?P<bracketed>\ ?[(\[]{_YEAR}(?:[)\]]|(?=,\ (?:pp?\.|[Ss]ec|{_YEAR}))))
      | (?P<year>,?\ {_YEAR}\b)
    )?""",
    re.VERBOSE,
)
_NO_SURNAME = re.compile(
    r"(?:step|epoch|seed|iteration|size|batch|width|length|sample|example|row|token|run"
    r"|train|training|test|validation|holdout|budget|baseline|default|year|warmup|unit"
    r"|small|medium|large|short|long|in|since|from|until|january|february|march|april"
    r"|may|june|july|august|september|october|november|december)s?",
    re.IGNORECASE,
)
"""Matches the words that start "Steps (2000)" or "(March 2020)"."""
_IDENTIFIER = re.compile(
    r"arxiv[a-z\s:./]{0,24}?(\d{4}\.\d{4,5}|[a-z-]+/\d{7})"
    r"|(?<![\w.])([12]\d(?:0[1-9]|1[0-2])\.[0-3]\d{4})(?!\d)"
    r"|\b(10\.\d{4,9}/(?!\d{1,4}(?![\w-]|\.\d+\.))[^\s{}]*\w)",
    re.IGNORECASE,
)
_NUMBERED = re.compile(r"(?<![\w\])])\[\^?[1-9]\d?(?P<more>(?: ?[,;–-] ?[1-9]\d?)*)\]")
_CITING_WORDS = re.compile(
    r"\b(?:see|cf\.|refs?\.?|work|studies|papers?|literature|following"
    r"|(?:as|shown|proposed|introduced|described|reported|studied) (?:in|by)) $",
    re.IGNORECASE,
)
_VALUE_WORDS = re.compile(
    r"(?:\b(?:interval|range|seed|shape|size|width|depth|layer|value|index|indices|list"
    r"|axis|axes|dimension|look|step|epoch|grid|vector|array|rank)s?"
    r"(?: of| is| are| in|:)?|\b(?:is|are|was|were)|[=∈×]|\](?:,| and| or)) ?$",
    re.IGNORECASE,
)
_INTERVAL_WORDS = re.compile(
    r"(?:^|\b(?:in|into|to|on|onto|over|within|outside|from|of|at|between) |: )$", re.I
)
_REFERENCES = re.compile(
    r"[\d. ]*(?:references?(?: list| cited)|references|bibliography|citations"
    r"|(?:works|literature|sources) cited)[:.]?",
    re.IGNORECASE,
)


def check_citations(unit: Any, cited: Mapping[str, str]) -> Iterator[str]:
    """Yields a finding for each typed citation in a paragraph, heading or cell.

    `cited` has the BibTeX of the entries that the paper cites, by key.
    """
    lines = _remove_accents(_read_prose(unit)).split("\n")
    is_cell = unit.parent.type in ("td", "th")
    if not is_cell and _REFERENCES.fullmatch(lines[0].strip()):
        yield f"remove the section {lines[0]!r}, which is generated; {REMEDY}"
    text = " ".join(" ".join(lines).split())
    nearby = " ".join(cited.get(key, "") for key in _CITE.findall(text))
    text = re.sub(r"\{\w+:[^{}]*\}", "§", text)
    typed = list(_find_authors(text, nearby, " ".join(cited.values())))
    for match in _IDENTIFIER.finditer(text):
        if "".join(match.groups("")).lower() not in nearby.lower():
            typed.append(match[0])
    # A cell with nothing but a list holds a setting.
    if not (is_cell and _NUMBERED.fullmatch(text)):
        typed += _find_numbered(text)
    for citation in typed:
        yield f"the citation {citation!r} is typed; {REMEDY}"


def _read_prose(node: Any) -> str:
    """Returns a node's text and the targets of its links, with § for code."""
    if node.type in ("text", "text_special", "placeholder"):
        return node.content
    if node.type in ("code_inline", *syntax.MATH):
        return "§"
    if node.type in ("softbreak", "hardbreak"):
        return "\n"
    text = "".join(map(_read_prose, node.children))
    return f"{text} {node.attrs['href']} " if node.type == "link" else text


def _remove_accents(text: str) -> str:
    """Returns a text without combining marks and invisible characters."""
    chars = unicodedata.normalize("NFD", text)
    return "".join(c for c in chars if unicodedata.category(c) not in ("Mn", "Cf"))


def _has_name(bibtex: str, name: str) -> bool:
    plain = re.sub(r"""\\["'`^~=.]|\\[cvHuk]\b ?|[{}\\]""", "", _remove_accents(bibtex))
    return bool(re.search(rf"\b{re.escape(name)}\b", plain.replace("'", "’")))


def _find_authors(text: str, nearby: str, anywhere: str) -> Iterator[str]:
    """Yields the typed citations by author in `text` that no cited entry backs.

    A citation is backed if its first author's name occurs in the BibTeX of a cited
    entry. A citation with a year names one work, so the name must be in `nearby`, the
    BibTeX of the entries that the same paragraph cites. Without a year, the name may be
    in `anywhere`, the BibTeX of all entries that the paper cites.
    """
    for match in _AUTHORS.finditer(text):
        has_year = match["year"] or match["bracketed"]
        entries = nearby if has_year else anywhere
        if _is_citation(match) and not _has_name(entries, match["first"]):
            yield match[0]


def _is_citation(match: re.Match[str]) -> bool:
    if match["et_al"]:
        return True
    if _NO_SURNAME.fullmatch(match["first"]):
        return False
    if not match["year"]:
        return bool(match["bracketed"])
    after = match.string[match.end() :]
    if match["coauthors"]:  # unlike "Adam and Lion, 2000 steps each"
        return not _NO_SURNAME.fullmatch("".join(re.findall(r"^ (\w+)", after)))
    return bool(re.match(r"[)\]]|;[^()]*\)|, pp?\.", after))


def _find_numbered(text: str) -> Iterator[str]:
    """Yields citations such as [3] and [1, 4], but no intervals or lists of values."""
    for match in _NUMBERED.finditer(text):
        before = text[: match.start()]
        numbers = [int(number) for number in re.findall(r"\d+", match[0])]
        is_value = _VALUE_WORDS.search(before) or numbers != sorted(set(numbers))
        is_interval = match["more"] and _INTERVAL_WORDS.search(before)
        if _CITING_WORDS.search(before) or not (is_value or is_interval):
            yield match[0]
