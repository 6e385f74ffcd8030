"""Simulators of the papers' hardware, which the rest of jaxlab does not use."""
