"""Protocol v2 of servers from 25.1 on, which appends to several streams at once."""
