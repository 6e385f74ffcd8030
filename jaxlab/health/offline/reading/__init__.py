"""Reads recorded step times of any origin; `sources.load_trace` is the entry point.

`formats` parses a file into `Rows`, and `steps` turns those into a `Trace`.

The thresholds here are rules of thumb about what trainers print, and changing one
changes how existing logs are read. If a log allows two readings, add no further rule:
write a note or an error that names the option which decides.
"""
