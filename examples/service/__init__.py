"""A web service with accounts: `python -m examples.service`. docs/reference/examples.md explains it."""
