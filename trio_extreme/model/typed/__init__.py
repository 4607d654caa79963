"""Converting the bodies of typed events to and from JSON. `bodies.py` converts, and the other modules check it."""
