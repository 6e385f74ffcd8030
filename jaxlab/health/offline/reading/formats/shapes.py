"""Searches many lines at the cost of few, since they differ mostly in their digits.

A line's shape is the line with each digit replaced by 0. An expression that treats all
digits alike matches at the same places in both, so it runs once for each shape.
"""

from typing import NamedTuple

import numpy as np

from jaxlab.health.offline.reading.formats.lines import (
    Cells,
    Lines,
    compute,
    match_cells,
)

_TO_ZEROS = bytes.maketrans(b"123456789", b"0" * 9)


class ShapedLines(NamedTuple):
    """Lines that can be searched with RE2 expressions without literal digits."""

    text: bytes
    shapes: Cells
    """The distinct shapes."""
    shape_index: np.ndarray
    offsets: np.ndarray
    """Where each line starts in `text`."""
    numbers: np.ndarray

    def select(self, mask: np.ndarray) -> "ShapedLines":
        """Returns the lines for which `mask` is true."""
        by_line = (self.shape_index[mask], self.offsets[mask], self.numbers[mask])
        return ShapedLines(self.text, self.shapes, *by_line)

    def match(self, regex: str) -> np.ndarray:
        """Returns a mask of the lines that contain a match."""
        return match_cells(self.shapes, regex)[self.shape_index]

    def extract(self, regex: str) -> dict[str, Cells]:
        """Returns each named group's text in each line; null where it is empty."""
        import pyarrow as pa

        spans = compute("extract_regex_span", self.shapes, regex)
        count = len(self.offsets)
        groups = {}
        for group, pairs in zip(spans.type, spans.flatten(), strict=True):
            start, length = (
                compute("list_element", pairs, i).fill_null(0).to_numpy()
                for i in (0, 1)
            )
            first = self.offsets + start[self.shape_index]
            size = length[self.shape_index]
            # Every second string of this view is a group, and the others lie between.
            edges = np.zeros(2 * count + 1, np.int32)
            edges[1::2] = first
            edges[2::2] = first + size
            buffers = pa.py_buffer(edges), pa.py_buffer(self.text)
            view = pa.StringArray.from_buffers(2 * count, *buffers)
            at = pa.array(np.arange(1, 2 * count, 2), mask=size == 0)
            groups[group.name] = view.take(at)
        return groups


def find_shapes(lines: Lines) -> ShapedLines:
    """Groups lines by their shapes."""
    import pyarrow as pa

    text = lines.join()
    lengths = compute("binary_length", lines.text).to_numpy()
    edges = np.append(0, np.cumsum(lengths)).astype(np.int32)
    buffers = pa.py_buffer(edges), pa.py_buffer(text.translate(_TO_ZEROS))
    shapes = pa.StringArray.from_buffers(len(lengths), *buffers).dictionary_encode()
    index = shapes.indices.to_numpy()
    return ShapedLines(text, shapes.dictionary, index, edges[:-1], lines.numbers)
