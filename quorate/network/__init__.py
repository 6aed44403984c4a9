"""Networking code shared by servers and clients: certificates, message frames, gRPC channels and HTTP."""
