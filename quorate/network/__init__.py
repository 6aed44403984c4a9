"""What servers and clients share: certificates, message frames, gRPC channels and HTTP."""
