"""Streaming gossip: islands exchange one-bit fragments whenever their link is free."""
