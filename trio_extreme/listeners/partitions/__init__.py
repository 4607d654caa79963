"""One listener over several tasks and replicas. `rebalancing.py` says who owns what, `../layouts.py` what is stored."""
