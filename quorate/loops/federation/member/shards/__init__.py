"""The rounds of a worker whose model FSDP2 shards. No process keeps more than its shard of any copy of the model.

The server knows nothing of shards, so workers may have different numbers of processes, or no shards at all.

- `ranges` says which process holds which entries, and moves them.
- `waves` lets the processes encode and decode consecutive buckets at the same time, one each.
- `shard` is each process's part of the rounds, an ordinary replica of its own entries.
- `whole` shows these parts to the first process's averager as one replica.
"""
