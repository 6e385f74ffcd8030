"""Parses each supported file format."""
