"""Writes a study's paper: facts, figures, section templates, lint and typesetting."""
