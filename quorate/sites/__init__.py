"""Federations that stay connected: the queue of training runs, the sites, their live pages and their reports."""
