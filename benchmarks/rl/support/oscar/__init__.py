"""A task on the dashboard of the shop Oscar, set up as in the web guide."""
