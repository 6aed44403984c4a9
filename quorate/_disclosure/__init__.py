"""Disclosure control: all that decides how many people are behind what leaves a site."""
