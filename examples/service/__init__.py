"""A web service with accounts: `python -m examples.service`. It runs on Trio; examples/shop is for asyncio.

Install it with `pip install -e '.[pydantic]' fastapi hypercorn`. `__main__.py` lists its settings. To try it:

    curl --json '{"amount": "12.50"}' localhost:8000/accounts/ana/deposits
    curl --json '{"amount": "2"}' localhost:8000/accounts/ana/withdrawals
    curl localhost:8000/accounts/ana

Replicas share a server, whose user may read `$all`, and a PostgreSQL database. A checkpoint is valid only for one
server, so stop all replicas and drop their tables before you point them at another one.

Only the listener has a dead-letter queue. If an event cannot be parsed, commands for its account fail with status 500.
"""
