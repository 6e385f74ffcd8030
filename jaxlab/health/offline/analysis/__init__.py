"""Finds where a `Trace` lost time; `launches.analyze_trace` is the entry point."""
