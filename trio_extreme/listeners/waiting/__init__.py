"""What a listener waits for, who waits for a listener, and how such a wait is interrupted."""
