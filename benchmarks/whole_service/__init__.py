"""The comparison of a service that has twenty read models in two replicas with plain loops."""
