"""The handlers of TCP requests. None of them does I/O."""
