"""Splitting one model among workers: by layers, within layers, or by the columns of its input."""
