"""Exchanges in rounds: two islands average all weights at a fixed interval."""
