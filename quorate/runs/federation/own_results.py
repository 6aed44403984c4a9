"""What a client does with results about itself that stay with it; see `results_by_client` in [privacy]."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from quorate.federated import InMemoryReply
from quorate.federated.client import Client
from quorate.federated.validation.remote_evaluation import KEPT, WITHHELD
from quorate.tasks.data.description import Difference

_MODELS = {"evaluate": "the trained model", "alone": "a model trained here alone"}
_NOT_COMPARED = Difference(
    "they were not compared, because the summary has changed too often; restart that client to compare them",
    "they were not compared, because the server's summary has changed too often",
    "restart this client to compare them",
    "odd",
)


def keep_metric(reply: InMemoryReply, clients: Client, log: Callable[[str], None]) -> InMemoryReply:
    """Return the reply that may be sent; if the client keeps its results, an evaluation goes into its log instead."""
    if not clients.keeps_results or reply.kind not in _MODELS:
        return reply
    sent = {"samples": 0.0, "steps": 0.0, "loss": 0.0}
    sent |= {name: reply.numbers[name] for name in ("rises", WITHHELD) if name in reply.numbers}
    if "value" in reply.numbers:
        value = f"{reply.numbers['value']:.4f}"
        if "within" in reply.numbers:
            value += f", within {reply.numbers['within']:g}"
        log(f"{clients.evaluator.name} of {_MODELS[reply.kind]} on this client's test data: {value}")
        sent[KEPT] = float(math.isfinite(reply.numbers["value"]))
    return replace(reply, numbers=sent)


def limit_comparisons[T](compare: Callable[[T], Sequence[Difference]], most: int) -> Callable[[T], list[Difference]]:
    """Return a comparison of data that answers only a few different summaries, and reports it if there are more.

    By making up more and more summaries, a server could search for the quantile at which the verdict changes.
    """
    known = list[T]()

    def compare_within_limit(others: T) -> list[Difference]:
        if others not in known:
            if len(known) >= most:
                return [_NOT_COMPARED]
            known.append(others)
        return list(compare(others))

    return compare_within_limit
