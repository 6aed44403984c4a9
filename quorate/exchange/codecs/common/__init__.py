"""Support code for `quorate.exchange.codecs`, whose own files are its components."""
