"""`Admin`: users, projections and groups, over HTTP or gRPC."""
