"""Turns the rows of a log into one time per step; `trace` has the order of work."""
