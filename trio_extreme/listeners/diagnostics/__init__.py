"""Warnings about likely mistakes. No event is handled or skipped because of their findings."""
