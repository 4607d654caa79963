"""A ticket shop on asyncio, which docs/guides/workflows.md explains.

Set TRIO_EXTREME_URL to a server from 26.0.3, such as `trio-extreme serve --as 26.1`, and then:

    pip install -e '.[grpc,pydantic]' cryptography fastapi uvicorn
    SHOP_SECRET=a-long-random-text python -m examples.ticket_shop
    curl -X PUT localhost:8000/seats/1/orders/ana-1
    curl localhost:8000/seats/1/orders

It keeps two files in the current folder. Kill it at any moment, and start it again.
"""
