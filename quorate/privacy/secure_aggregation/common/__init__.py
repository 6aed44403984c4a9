"""Support code for `quorate.privacy.secure_aggregation`, whose own files are its components."""
