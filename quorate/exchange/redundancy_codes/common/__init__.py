"""Support code for `quorate.exchange.redundancy_codes`, whose own files are its components."""
