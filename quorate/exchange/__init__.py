"""The exchange of updates between workers: codecs, collectives, aggregators, topologies."""
