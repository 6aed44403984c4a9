"""Secure aggregation, encryption and differential privacy, and attacks on privacy."""
