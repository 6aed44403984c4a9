"""Programs whose ranks are the clients of a federation, with a server that relays their messages."""
