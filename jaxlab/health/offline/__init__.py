"""The three stages of `jaxlab analyze`, which share only the types in `records`.

`reading` turns a path into a `Trace`, and `analysis` turns that into findings and a
`Summary`. `drawing` presents them as text, JSON and figures.
"""
