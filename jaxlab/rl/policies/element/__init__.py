"""The element policy (`ElementPolicy`), which scores the valid actions of a page."""
