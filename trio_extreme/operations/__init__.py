"""Requests as plain data, each with its retry rule."""
