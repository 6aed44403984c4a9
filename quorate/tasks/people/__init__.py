"""Counts people, groups their values, and finds those whom a sum singles out. No other code does so for a site."""
