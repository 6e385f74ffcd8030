"""Code patches as experiment arms, and the sandbox that runs agent-written code."""
