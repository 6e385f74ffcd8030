"""Demonstrations that a user records in a browser, and their use in training."""
