"""Labels of the lines of `quorate check` that one module writes and another looks for."""

READERS = "who can read"
"""What each party of a federation can read. In the short form, it replaces the line "visible"."""
