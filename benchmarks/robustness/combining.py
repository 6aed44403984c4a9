"""How long one core takes to combine the updates of a step: to aggregate them, or to encode, hash and decode them."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from quorate.exchange.redundancy_codes.cyclic import Cyclic
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.exchange.replica_votes import digest
from quorate.programs.redundancy.sliced_decoding import count_committees


def seconds(work: Callable[[], object], repeats: int = 3) -> float:
    """Return the median CPU time of a call; the first call is not counted."""
    work()
    times = []
    for _ in range(repeats):
        began = time.process_time()
        work()
        times.append(time.process_time() - began)
    return statistics.median(times)


def combining_seconds(how: Repetition | Cyclic | Callable[[Tensor], Any], rows: Tensor) -> float:
    """Return the seconds that a worker takes in a step.

    Args:
        how: a redundancy code, or an aggregator with its settings.
        rows: (n, d), updates like those of a step.
    """
    if not isinstance(how, Repetition | Cyclic):
        return seconds(lambda: how(rows))
    n = len(rows)
    held = len(how.batches(n, 0))
    encode = seconds(lambda: how.encode(list(rows[:held]), n, 0))
    if isinstance(how, Repetition):
        won = list(rows[: n // how.r])
        return encode + seconds(lambda: ([digest(each) for each in (rows[0], *won)], how.mean(won)))
    committees = count_committees(how, n)
    own = rows.tensor_split(committees, dim=1)[0]
    answers = [how.encode([own[j] for j in how.batches(n, rank)], n, rank) for rank in range(n)]
    for rank in range(how.s):
        answers[rank * n // how.s] = torch.full_like(answers[0], -100.0)
    vote = seconds(lambda: (digest(own[0]), digest(rows[0]))) if committees > 1 else 0.0
    return encode + seconds(lambda: how.decode(answers, own[0])) + vote
