"""Checks a table while it is read, and groups its columns before the sites agree on their encoding."""
