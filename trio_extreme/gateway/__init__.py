"""Lets the engine, which speaks the TCP protocol, use servers that only speak gRPC."""

try:
    import h2 as _h2  # noqa: F401
except ImportError as error:
    raise ImportError("gRPC needs the package h2: pip install h2") from error
