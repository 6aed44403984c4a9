"""What a client does with results about itself that stay with it; see `results_by_client` in [privacy]."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from quorate.federated import InMemoryReply
from quorate.federated.client import Client
from quorate.federated.validation.remote_evaluation import WITHHELD
from quorate.tasks.data.description import Difference

_MODELS = {"evaluate": "the trained model", "alone": "a model trained here alone"}
_DIFFERS = "its values differ from the others'; its own log says how"


def keep_metric(reply: InMemoryReply, clients: Client, log: Callable[[str], None]) -> InMemoryReply:
    """Return the reply that may be sent; if the client keeps its results, an evaluation goes into its log instead."""
    if not clients.keeps_results or reply.kind not in _MODELS:
        return reply
    if "value" in reply.numbers:
        value = f"{reply.numbers['value']:.4f}"
        if "within" in reply.numbers:
            value += f", within {reply.numbers['within']:g}"
        log(f"{clients.evaluator.name} of {_MODELS[reply.kind]} on this client's test data: {value}")
    return replace(reply, numbers={"samples": 0.0, "steps": 0.0, "loss": 0.0, WITHHELD: 1.0})


def keep_differences[T](compare: Callable[[T], Sequence[Difference]], most: int) -> Callable[[T], list[Difference]]:
    """Return a comparison of data that tells the server only whether the client stays out, and which columns it lacks.

    Args:
        most: The number of different summaries with which the data are compared. By making up more and more of them,
            a server could search for the quantile at which the client leaves.
    """
    known = list[T]()

    def compare_privately(others: T) -> list[Difference]:
        if others not in known:
            if len(known) >= most:
                return []
            known.append(others)
        return [_conceal(each) for each in compare(others)]

    return compare_privately


def _conceal(difference: Difference) -> Difference:
    if difference.how == "impossible":  # it is about the names or kinds of columns
        return difference
    return difference._replace(public="" if difference.how == "odd" else _DIFFERS)
