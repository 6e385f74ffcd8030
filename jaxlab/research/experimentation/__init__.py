"""Preregisters experiment plans and executes their runs, locally or on Ray."""
