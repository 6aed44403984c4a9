"""Support code for `quorate.tasks`, whose own files are its components."""
