"""One connection to a server, kept alive over any number of TCP or gRPC sessions. Start with `engine`, then `session`."""
