"""The plain-text papers of protocol 1, in which every number is a fact."""
