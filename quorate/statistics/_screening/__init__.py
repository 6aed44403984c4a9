"""The half of a screening that the server runs. Sites need not trust it; see `quorate.statistics._disclosure.screening`."""
