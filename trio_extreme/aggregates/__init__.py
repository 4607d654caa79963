"""Event types and commands, on the public interface of a connection."""
