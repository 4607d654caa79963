"""A web service with accounts: `python -m examples.service`. docs/guides/web-services.md explains it."""
