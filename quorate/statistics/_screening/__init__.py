"""The half of a screening that the server runs. Sites need not trust it; see `_disclosure.screening`."""
