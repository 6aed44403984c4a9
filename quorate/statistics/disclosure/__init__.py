"""Screens pooled counts, and hands rows to statistics; see `quorate.sites.disclosure`."""
