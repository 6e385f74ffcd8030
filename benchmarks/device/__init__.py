"""The speed of jaxlab on one GPU, beside its rivals."""
