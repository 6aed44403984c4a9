"""Texts of a language model for many callers at once, on one machine or several that divide its blocks."""
