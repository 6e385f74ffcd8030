"""The split of episode seeds, which configs and environments share."""

FIRST_EVAL_SEED = 1_000_000
"""Training uses episode seeds below this; evaluation starts here."""
