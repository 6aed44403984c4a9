"""Support code for `quorate.exchange.aggregators`, whose own files are its components."""
