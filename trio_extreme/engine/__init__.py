"""One connection to a server, kept alive over many TCP or gRPC sessions. Start with `engine`, then `session`."""
