"""Decides whether a recipe runs at a site, waits for its operator, or is refused."""
