"""Reads recorded step times of any origin; `sources.load_trace` is the entry point.

`formats` parses a file into `Rows`, and `steps` turns those into a `Trace`.

A new trainer gets a row in `formats.text_logs.TRAINERS`. Add no rule that guesses.
"""
