"""Federated learning, simulated and over a network: speed, scale, tables, sites and volunteers."""
