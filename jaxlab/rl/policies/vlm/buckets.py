"""Length buckets: the sequence lengths for which a training step is compiled.

A prompt's shape has room for its longest history, of which most steps use a half.
"""

MAX_BUCKETS = 3
"""Each costs memory and compilation: with eight, `gui_osworld` exceeds 80 GB."""
RATIO = 1.72
"""Of a bucket's length to that of the next shorter one."""
MIN_SAVED_TOKENS = 2560
"""A bucket that saves fewer is not worth its compilation."""
MULTIPLE = 128
"""Attention kernels work on blocks of this many tokens."""


def list_lengths(longest: int) -> list[int]:
    """Returns the lengths of the buckets in ascending order, up to `longest`."""
    lengths = [longest]
    while len(lengths) < MAX_BUCKETS:
        shorter = int(lengths[0] / RATIO)
        shorter += -shorter % MULTIPLE
        if lengths[0] - shorter < MIN_SAVED_TOKENS:
            break
        lengths.insert(0, shorter)
    return lengths
