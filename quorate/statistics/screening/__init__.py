"""The half of a screening that the server runs. Sites need not trust it; see `disclosure.screening`."""
