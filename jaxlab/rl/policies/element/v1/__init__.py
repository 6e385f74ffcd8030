"""The features and network of `ElementPolicy(version=1)`, which stored runs have."""
