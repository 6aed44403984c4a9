"""Serves a run's language model for text completion and chat, on one machine or split among several."""
