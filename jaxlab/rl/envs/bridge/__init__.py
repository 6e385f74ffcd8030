"""Runs an environment in another Python, which needs NumPy but no jaxlab.

`server` and `protocol` run there, so they import nothing of jaxlab and keep to the
syntax of Python 3.8. `remote` starts and calls the server, and `env` presents the
result as a gymnasium environment.
"""
