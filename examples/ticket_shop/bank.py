"""Stands in for a bank, which gives the same answer to the same key, and charges or refunds once."""

import asyncio


async def charge(idempotency_key: str) -> bool:
    """Take the money, and return whether that worked."""
    await asyncio.sleep(0.1)
    return "declined" not in idempotency_key


async def refund(idempotency_key: str) -> None:
    """Give back the money of that charge."""
    await asyncio.sleep(0.1)
    print("refunded", idempotency_key)
