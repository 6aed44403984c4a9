"""The server side of programs with parameter servers."""
