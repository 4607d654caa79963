"""The TCP protocol: one socket, its frames, and how each operation is encoded and answered."""
