"""Checks the cache of an element policy's features."""

from random import Random

import numpy as np

from jaxlab.rl.envs.elements import Element, Page
from jaxlab.rl.policies.element import text_encoder


def assert_cache_keeps_features(module, monkeypatch):
    """Encodes odd texts with a small cache, and again with an empty one."""
    monkeypatch.setattr(module, "CACHE_SIZE", 8)
    monkeypatch.setattr(text_encoder, "MAX_EMBEDDINGS", 8)
    rng, cached = Random(0), module.PageEncoder(None)
    pieces = "", " ", "a", "(", "東", "\ud83d", "-1", "9" * 30, "²", '"', "\\"
    for _ in range(50):
        a, b, c = ("".join(rng.choices(pieces, k=2)) for _ in range(3))
        field = Element(0, "textbox", a, ("editable",), b, (), c, a)
        page = Page(a + b, (field,)[: rng.randrange(3)], (b, c), c)
        expected = module.PageEncoder(None).encode(page, 8)
        np.testing.assert_array_equal(cached.encode(page, 8), expected)
