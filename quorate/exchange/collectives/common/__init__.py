"""Support code for `quorate.exchange.collectives`, whose own files are its components."""
