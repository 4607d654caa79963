"""General helpers for sockets, TLS, HTTP, nurseries and long waits. None of them knows Event Store's protocol."""
