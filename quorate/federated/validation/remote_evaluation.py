"""Baseline comparison in a real federation: after training, clients evaluate the model on their own data.

The data stay on the clients, and at most the metrics are sent to the server.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from pathlib import Path
from typing import Any

from torch import Tensor

from quorate.core.files import write_json
from quorate.core.settings import ComparisonSettings
from quorate.federated import ClientFailure, Reply, Request, Server
from quorate.federated.client import Client
from quorate.federated.round_log import read_rounds
from quorate.federated.validation.comparison import (
    FILE,
    ClientMeasurements,
    Values,
    participation_counts,
    sample_clients,
    summary,
)

_NAMES = ("loss", "accuracy")
WITHHELD = "withheld"
"""Key in a reply's `numbers` by which a client reports that its rules forbid sending its metric."""
KEPT = "kept"
"""Key in the `numbers` of a client that keeps its results: 1 if its metric is finite, and otherwise 0."""
_IS_KEPT = " have their metric in their own log; to collect it, write `results_by_client = true` in their [privacy]"
POOLED = "pooled data: not available in a real federation; simulate the recipe to compare"


async def compare(
    server: Server, clients: Client, parameters: Tensor, settings: ComparisonSettings, where: Path
) -> dict[str, Any] | None:
    """Compare a real federation with the local training of its clients.

    Args:
        server: the engine's server; replies that it accepted before a crash are not requested again.
        clients: the recipe's client function.
        parameters: (d,) the final parameters.
        settings: the baselines to run, for how many clients, and the clients' time limit.
        where: the run's folder, which holds the log of the rounds.

    Returns:
        The `comparison` of `run.json`; see `summary`. Each client's values are in `clients.json`. If the clients
        keep their results, it has only the notes on problems, and is None without any.
    """
    rounds, counts = participation_counts(where, server.size)
    found, excluded = ClientMeasurements(), _never_accepted_clients(where)
    evaluate = Request(rounds, {"parameters": (parameters,)}, {}, "evaluate")
    included = [client for client in range(server.size) if client not in excluded]
    evaluator = clients.evaluator
    found.federated = await _collect_metrics(
        server, evaluate, included, settings.patience, found.notes, evaluator.rises
    )
    if settings.local_only:
        found.times = settings.times or max(1, *counts)
        sample = sample_clients(server.size, settings.clients, clients.training.rand)
        request = Request(rounds, {}, {"times": float(found.times), "rounds": float(rounds)}, "alone")
        selected = [client for client in sample if client not in excluded]
        found.alone = await _collect_metrics(server, request, selected, settings.patience, found.notes, evaluator.rises)
    if excluded:
        found.notes.append(
            f"without clients whose replies were never accepted: {', '.join(map(str, sorted(excluded)))}"
        )
    if clients.keeps_results:
        problems = ClientMeasurements(notes=[note for note in found.notes if not note.endswith(_IS_KEPT)])
        return summary(problems, evaluator.name, evaluator.rises, "its own test data") if problems.notes else None
    if settings.pooled:
        found.notes.append(POOLED)
    content = {
        "measure": evaluator.name,
        "rises": evaluator.rises,
        "samples": [server.facts(client).get("samples") for client in range(server.size)],
        "took_part": counts,
        "labels": None,
    }
    for name, values in (("federated", found.federated), ("alone", found.alone), ("pooled", {})):
        content[name] = [values.get(client) for client in range(server.size)]
    write_json(where / FILE, content)
    return summary(found, evaluator.name, evaluator.rises, "its own test data")


async def send_model(server: Server, parameters: Tensor, rounds: int, patience: float) -> None:
    """Give the final parameters (d,) to the clients that are present, for a program that has no comparison."""
    request = Request(rounds, {"parameters": (parameters,)}, {}, "evaluate")
    await _collect_metrics(server, request, range(server.size), patience, [], False)


def _never_accepted_clients(where: Path) -> set[int]:
    """Return the clients that were selected for rounds, but of which no reply was accepted."""
    lines = read_rounds(where)
    return {each for line in lines for each in line["asked"]} - {each for line in lines for each in line["accepted"]}


async def _collect_metrics(
    server: Server, request: Request, clients: Collection[int], patience: float, notes: list[str], rises: bool
) -> Values:
    """Return the metrics of the clients that are present and reply in time; add to `notes` why others are missing.

    Args:
        rises: whether the metric is an accuracy rather than a loss.
    """
    values: Values = {}
    missing: dict[int, str] = {}
    bounds = list[float]()
    until = server.now() + patience

    def record_metric(reply: Reply) -> None:
        """Store the metric of a reply, or the reason why it has no usable one."""
        value = reply.numbers.get("value")
        if value is None and KEPT not in reply.numbers:
            missing[reply.client] = "its rules withhold it" if reply.numbers.get(WITHHELD) else "it has no test data"
        elif reply.numbers.get("rises", rises) != rises:
            missing[reply.client] = (
                f"it has measured its {_NAMES[not rises]}, not its {_NAMES[rises]}: compare its targets"
            )
        elif value is None:
            missing[reply.client] = _IS_KEPT if reply.numbers[KEPT] else "its measure is not finite"
        elif rises and value < 0:
            missing[reply.client] = f"its accuracy is {value:.4g}, which is impossible"
        else:
            values[reply.client] = value
            if "within" in reply.numbers:
                bounds.append(reply.numbers["within"])

    for reply in server.accepted():
        if (reply.round, reply.kind) == (request.round, request.kind):
            record_metric(reply)
    present, done = set(server.present()), values.keys() | missing.keys()
    pending = {client for client in clients if client in present and client not in done}
    server.ask(sorted(pending), request)
    while pending:
        answer = await server.reply(until)
        if answer is None:
            break
        if isinstance(answer, ClientFailure):
            if answer.client in pending and answer.round == request.round:
                pending.discard(answer.client)
                missing[answer.client] = answer.why
        elif answer.client not in pending or (answer.round, answer.kind) != (request.round, request.kind):
            server.refuse(answer, "it arrived after the training")
        elif not math.isfinite(answer.numbers.get("value", 0.0)):
            server.refuse(answer, f"its `value` is {answer.numbers['value']}", malicious=True)
            pending.discard(answer.client)
            missing[answer.client] = "its measure is not finite"
        else:
            server.accept(answer)
            pending.discard(answer.client)
            record_metric(answer)
    server.release(sorted(pending), request.round)
    missing |= dict.fromkeys(pending, "it did not reply in time")
    notes += [f"{request.kind}: client {client}: {why}" for client, why in sorted(missing.items()) if why != _IS_KEPT]
    if kept := sum(why == _IS_KEPT for why in missing.values()):
        notes.append(f"{request.kind}: {kept} of {len(clients)} clients{_IS_KEPT}")
    if bounds:
        notes.append(f"{request.kind}: without their operators' approval, sites give accuracies within {max(bounds):g}")
    absent = [client for client in clients if client not in values and client not in missing]
    if absent:
        notes.append(f"{request.kind}: {len(absent)} of {len(clients)} clients were not connected")
    return values
