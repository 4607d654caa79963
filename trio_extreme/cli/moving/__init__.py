"""What the commands that move and restore servers share."""
