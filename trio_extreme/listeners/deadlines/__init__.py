"""`Deadlines`: commands that are sent when a time in the state of an aggregate has come."""
