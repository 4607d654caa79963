"""One listener, spread over tasks and replicas. `sharing.py` says who owns what, and `layouts.py` what is stored."""
