"""Turns a question into experiment plans by fixed rules, and estimates their cost."""
