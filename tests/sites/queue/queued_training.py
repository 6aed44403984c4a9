"""A short recipe for the queue, and a wait for its progress."""

from __future__ import annotations

import asyncio

RECIPE = """
[task]
name = "digits"
[program]
name = "federated"
rounds = 2
batch = 100
quorum = 2
[optimizer]
name = "sgd"
lr = 0.1
[privacy]
secure_aggregation = false
[comparison]
clients = 0
[federation]
reconnect = 0.02
reconnect_most = 0.2
"""


async def when(condition):
    while not condition():
        await asyncio.sleep(0.02)
