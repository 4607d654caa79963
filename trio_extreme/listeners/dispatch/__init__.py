"""The way from a list of events to the handler. `chain.py` builds it, mostly from the classes of `../delivery.py`."""
