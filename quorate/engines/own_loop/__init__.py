"""Distributed training in the user's own loop: `distributed`, `ddp_hook` and `Overlap`."""
