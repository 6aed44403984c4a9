"""A user's own training loop on several machines: `quorate.distributed`."""
