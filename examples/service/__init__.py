"""A web service with accounts: `python -m examples.service`. docs/service.md explains it."""
