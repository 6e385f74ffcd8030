"""Finds hangs outside the ordinary steps: in start-up, compilation and pauses."""
