"""Finds collective-matmul patterns in a jaxpr and replaces them with rings.

Some patterns get no ring, or a costlier one:

- There is no ring if tokens are reordered, as by a lookup, or if a slice or
  concatenation is between a gather that XLA inserts and its matmul.
- A backward pass may stay unchanged if its forward pass has no ring.
- On automatic axes, a dimension with interior or negative padding stays unsharded,
  because XLA can shard it wrongly.
- A nonlinearity before a blockwise matmul saves the gathered input for the backward
  pass.
"""
