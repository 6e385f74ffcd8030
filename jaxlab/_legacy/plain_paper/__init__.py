"""The plain-text papers of format 1, in which every number is a fact."""
