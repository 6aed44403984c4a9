"""Support code for `quorate.federated.algorithms`, whose own files are its components."""
