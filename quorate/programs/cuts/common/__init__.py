"""Support code for `quorate.programs.cuts`, whose own files are its components."""
