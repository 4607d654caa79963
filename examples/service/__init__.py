"""A web service with accounts: `python -m examples.service`. docs/guides/service.md explains it."""
