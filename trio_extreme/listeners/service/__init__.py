"""The listeners of a service together: running and stopping them, and their status in all replicas."""
