"""Support code for `quorate.programs`, whose own files are its components."""
