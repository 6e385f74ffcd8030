"""A run's base model and tokens: resolving them, and recording which they were."""

from jaxlab.training.inputs.resolve import load_tokens, resolve_init, resolve_seq_len

__all__ = ["load_tokens", "resolve_init", "resolve_seq_len"]
