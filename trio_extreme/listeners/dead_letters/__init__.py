"""The dead-letter queue of a listener with `DeadLetter()`."""
