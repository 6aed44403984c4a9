"""Federations that stay connected: the queue of trainings, the sites, their live pages and their reports."""
