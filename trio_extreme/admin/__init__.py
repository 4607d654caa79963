"""`Admin`: users, projections and groups, over HTTP or gRPC."""

from trio_extreme.former_pickles import enter

enter(__name__)
