"""Attacks by Byzantine workers, and the defences against them."""
