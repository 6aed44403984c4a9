"""Audits that recompute a client's work and compare it with what the client has sent."""
