"""The life of a listener: its runner, the state of a run, its source, its transactions and its lag."""
