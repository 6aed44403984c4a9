"""Support code for `quorate.attacks`, whose own files are its components."""
