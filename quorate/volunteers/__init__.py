"""Volunteers: strangers who join a federation by typing one line, and train on public data."""
