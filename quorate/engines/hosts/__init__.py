"""Starts runs on other machines over ssh."""
