"""The early-stopping metric of a federation's last model, which no round of training measures."""

from __future__ import annotations

import json
import math
from typing import NamedTuple

from quorate.federated import Request, Server
from quorate.federated.client_manager import ClientManager
from quorate.federated.scoring import Scoring
from quorate.federated.statistics.rounds import StatisticsUnavailable

_NOTE = "score after round {}"


class LastScore(NamedTuple):
    """The metric of the last model, or NaN with the reason why clients could not be asked."""

    value: float
    problem: str = ""


def read_last_score(server: Server, rounds: int) -> LastScore | None:
    """Return the stored score of the model after `rounds` rounds; None if there is none."""
    noted = server.noted(_NOTE.format(rounds))
    if noted is None:
        return None
    return LastScore(*json.loads(noted))


async def score_last_model(
    server: Server, clients: ClientManager, scoring: Scoring, cohort: int, quorum: int
) -> LastScore:
    """Let the clients that a further round would select measure the model. A resumed run gets the stored score."""
    settings = clients.settings
    score = read_last_score(server, settings.rounds)
    if score is not None:
        return score
    until = server.now() + settings.patience
    selected = clients.candidates(())
    while len(selected) < quorum <= server.size - len(server.gone()) and server.now() < until:
        await server.arrivals(until)
        selected = clients.candidates(())
    if len(selected) > cohort:
        selected = clients.select(selected, cohort, settings.rounds, 0)
    request = Request(settings.rounds, {"parameters": (clients.model.parameters,)})
    try:
        total, _ = await scoring.collect(server, request, selected, quorum, settings.deadline)
        score = LastScore(scoring.compute_metric(total))
    except StatisticsUnavailable as error:
        score = LastScore(math.nan, error.problem)
    server.note(_NOTE.format(settings.rounds), json.dumps(score))
    return score
