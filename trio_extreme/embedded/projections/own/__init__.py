"""Projections of one's own: queries in JavaScript, which run in a process of their own."""
