"""What happens after a handler has raised an exception: applying `on_error`, and logging without event data."""
