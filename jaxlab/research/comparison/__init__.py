"""The parts of `compare`, which tests what merging a branch would do."""
