"""Counts people, and checks a table and its formula while they are read; see `quorate.sites.disclosure`."""
