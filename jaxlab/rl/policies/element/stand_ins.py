"""Shows the policy a plain name in place of each value of a named call.

A value then needs no parsing and no learned matching, whatever its characters:

>>> stand_ins = StandIns('Delete "read "Dune"".', ['read "Dune"'])
>>> rows = (Element(0, "link", "read Dune"), Element(1, "link", 'read "Dune"'))
>>> page = stand_ins.disguise(Page("", rows))
>>> page.instruction, [x.name for x in page.elements]
('Delete "marlowe".', ['read Dune', 'marlowe'])
>>> stand_ins.restore("marlowe")
'read "Dune"'
"""

import re
from collections.abc import Collection, Iterable

from jaxlab.rl.envs.elements import CELL_SEPARATOR, Element, Page, extract_values

NAMES = "marlowe quimby ashdown pellham norwick tolliver gresham winslet".split()
"""Words without a meaning, which a page is unlikely to have."""
MAX_SHOWN = 100
"""A page truncates a name or a field's text to this length."""


class StandIns:
    """Replaces values in the instruction and on the pages of one episode.

    Args:
        instruction: the real instruction.
        values: texts to replace; those that the instruction lacks are ignored.
        labels: texts of the application itself, which stay even if they equal a value.
    """

    def __init__(
        self, instruction: str, values: Iterable[str], labels: Collection[str] = ()
    ) -> None:
        present = [x for x in dict.fromkeys(values) if has_words(instruction, x)]
        names = [x for x in NAMES if x not in instruction]
        self._stand_ins = {
            # The policy may recognize an address by its form.
            value: f"{name}@example.com" if "@" in value else name
            for value, name in zip(present, names, strict=False)
        }
        self._by_shown = {collapse_spaces(k): v for k, v in self._stand_ins.items()}
        self._kept = set(labels)
        """The labels, and the names of other records that contain a value."""
        wording, slots = split_values(instruction, self._stand_ins)
        shown = [*(self._stand_ins[value] for value in slots), ""]
        self.instruction = "".join(map(str.__add__, wording, shown, strict=True))

    def restore(self, text: str) -> str:
        """Returns a part of the policy's instruction with its real values."""
        return replace_words(text, {v: k for k, v in self._stand_ins.items()})

    def disguise(self, page: Page) -> Page:
        """Returns a page as the policy sees it; its ids and options' indices stay."""
        self._keep_other_records(page)
        elements = tuple(
            x._replace(
                name=self._replace(x.name),
                value=self._replace(x.value),
                options=tuple(map(self._replace, x.options)),
                context=self._replace(x.context),
            )
            for x in page.elements
        )
        history = tuple(
            x._replace(name=self._replace(x.name), text=self._replace(x.text))
            for x in page.history
        )
        return page._replace(
            instruction=self.instruction,
            values=extract_values(self.instruction),
            elements=elements,
            text=self._replace(page.text),
            history=history,
        )

    def _keep_other_records(self, page: Page) -> None:
        """Notes that "ada lee" is another record, if the page lists it beside "ada"."""
        records = [(x.role, list_texts(x)) for x in page.elements]
        records += [("option", [text]) for x in page.elements for text in x.options]
        for value in self._by_shown:
            roles = {role for role, texts in records if value in texts}
            for role, texts in records:
                if role in roles and self._by_shown.keys().isdisjoint(texts):
                    self._kept |= {x for x in texts if value.lower() in x.lower()}

    def _replace(self, text: str) -> str:
        new_texts = {}
        for value, stand_in in self._by_shown.items():
            # A page may change a value's case, split it into cells, or truncate it.
            pattern = r"\s+".join(map(re.escape, value.split()))
            for spelling in re.findall(pattern, text, re.IGNORECASE):
                new_texts[spelling] = stand_in
            new_texts[value[:MAX_SHOWN]] = stand_in
        kept = {x: x for x in self._kept}
        return replace_words(text, new_texts | self._by_shown | kept)


def split_values(
    instruction: str, values: Iterable[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns an instruction's wording around its values, and the values in order.

    >>> split_values('Move the item "item" to Rome.', ["Rome", "item"])
    (('Move the item "', '" to ', '.'), ('item', 'Rome'))
    """
    marked = {}
    for value in values:
        quote = '"' if f'"{value}"' in instruction else ""
        marked[quote + value + quote] = f"{quote}\0{value}\0{quote}"
    parts = replace_words(instruction, marked).split("\0")
    return tuple(parts[::2]), tuple(parts[1::2])


def list_texts(element: Element) -> list[str]:
    """Returns an element's name, and the cells of its record."""
    return [element.name, *element.context.split(CELL_SEPARATOR)]


def collapse_spaces(text: str) -> str:
    """Returns a text as a page shows it."""
    return " ".join(text.split())


def has_words(text: str, part: str) -> bool:
    """Returns whether a text has a part, and not only inside a longer word."""
    return replace_words(text, {part: ""}) != text


def replace_words(text: str, new_texts: dict[str, str]) -> str:
    """Replaces texts that are not inside a longer word, the longest first."""
    options = sorted((x for x in new_texts if x and x in text), key=len, reverse=True)
    if not options:
        return text
    # A boundary is any place that is not between two characters of a word.
    boundary = r"(?:(?<!\w)|(?!\w))"
    pattern = rf"{boundary}(?:{'|'.join(map(re.escape, options))}){boundary}"
    return re.sub(pattern, lambda match: new_texts[match[0]], text)
