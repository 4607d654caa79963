"""Lets consumers continue on the target: listeners (`checkpoints.py`) and persistent subscriptions (`placing.py`)."""
