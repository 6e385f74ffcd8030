"""A model that compiles quickly, and whose fragments stay sharded."""

import dataclasses

from tests.training.support.cells import Blocks

VOCABULARY = 4352
"""Makes the embedding a large array."""
WIDE_FILE = __file__
"""The value of `--code`, with which another process loads the model."""


@dataclasses.dataclass(frozen=True)
class Wide(Blocks):
    def build(self, vocab):
        return super().build(VOCABULARY)
