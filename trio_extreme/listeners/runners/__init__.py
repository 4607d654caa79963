"""The main loop of a listener: it takes the lock, builds the parts of a run, and measures the lag."""
