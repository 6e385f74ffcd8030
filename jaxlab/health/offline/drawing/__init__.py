"""Presents the findings and the summary as text, JSON and figures."""
