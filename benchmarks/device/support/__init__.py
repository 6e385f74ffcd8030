"""The rows of `benchmarks.device.speed`, and the programs of their arms."""
