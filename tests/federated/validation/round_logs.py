"""Round logs of a federation that has not really run."""

from __future__ import annotations

from quorate.federated.round_log import RoundLog


def write_rounds(where, rounds, size=4, without=()):
    record = RoundLog(where)
    for number in range(1, rounds + 1):
        for client in set(range(size)) - set(without):
            record.record_accepted(client)
        record.finish_round(number, float(number))


def nothing(client):
    return {}
