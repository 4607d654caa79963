"""Requests and the meaning of their answers, without sockets, tasks or time."""
