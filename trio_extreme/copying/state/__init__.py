"""What a copy stores on the target about itself, so that any machine can continue it. Start with `record.py`."""
