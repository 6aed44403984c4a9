"""Support code for `quorate.federated.client_selection`, whose own files are its components."""
