"""Support code for `quorate.federated.availability`, whose own files are its components."""
