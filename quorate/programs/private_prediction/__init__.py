"""Private prediction as a program of two ranks (`two_parties`), or of four (`roles`)."""
