"""Certificates and keys of a federation's server and clients."""
