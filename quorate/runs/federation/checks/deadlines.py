"""Predicts from the links and machines of [cluster] which clients will miss the deadline of every round."""

from __future__ import annotations

from math import inf

from quorate.core import units
from quorate.core.prng import Rand
from quorate.core.registry import settings
from quorate.federated.algorithms import Algorithm
from quorate.federated.cost_model import transfer_seconds
from quorate.federated.private_updates import find_privacy
from quorate.federated.round_settings import DAY, FED_AVG
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

_BYTES = 4  # of a parameter
_BUFFER = 'add them to a later round with `late = "buffer"` in [program], or '


def describe_late_clients(recipe: Recipe, training: Training) -> str | None:
    """Return a sentence on clients whose replies would always miss the deadline; None if there are none."""
    program, size = recipe.program.keywords, recipe.workers
    deadline = program.get("deadline", DAY)
    if deadline >= DAY or program.get("late") == "buffer" or "late" not in settings(recipe.program.func):
        return None
    algorithm: Algorithm = program.get("algorithm", FED_AVG)
    initial = training.initial()
    down = sum(map(len, algorithm.broadcast(initial, algorithm.init(initial), training.layout).values()))
    up = sum(map(len, algorithm.says(initial, training.layout).values()))
    width = recipe.privacy.bits / 8 if recipe.privacy.secure_aggregation else _BYTES
    transfers = transfer_seconds(recipe.program, recipe.exchange, recipe.cluster, size, _BYTES * down, width * up)
    rand, epochs = Rand(recipe.seed), program.get("epochs", 1)
    seconds = [
        moved + epochs * len(shard) * (speed if (speed := recipe.cluster.speed(client, rand)(0, 0)) < inf else 0)
        for client, (moved, shard) in enumerate(zip(transfers, training.shards, strict=True))
    ]
    late = [client for client, each in enumerate(seconds) if each > deadline]
    quorum = max(program.get("quorum", 1), recipe.privacy.min_clients if recipe.privacy.secure_aggregation else 1)
    if not late or size - len(late) < quorum:  # then each round waits for one of them
        return None
    longest, one = units.seconds(max(seconds)), len(late) == 1
    whom = f"client {late[0]} needs {longest}" if one else f"{len(late)} of {size} clients need up to {longest}"
    privacy = find_privacy(recipe.exchange)
    per_round = privacy is not None and privacy.protocol is not None and privacy.protocol.per_round
    return (
        f"{whom} for a round, but `deadline` is {units.seconds(deadline)}: {'its' if one else 'their'} updates"
        f" come too late; {'' if per_round else _BUFFER}raise `deadline`"
    )
