from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
import torch

from quorate.core.prng import Rand
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.federated import Request
from quorate.federated.auditing.gradient_audits import GradientAudits
from quorate.federated.client import ClientTask, gradient_client
from quorate.training.optimizer import Optimizer
from tests.tiny import classes, training

SIZE = 8
MADE = training(classes(n=400), SIZE)
CLIENTS = gradient_client(MADE, Exchange(), SIZE, Optimizer("lamb"), 64, 8, Identity())


class Clock:
    """What audits need of a server; each audit takes so many seconds."""

    size = SIZE

    def __init__(self, seconds=0.0):
        self.time, self.seconds = 0.0, seconds

    def now(self):
        return self.time

    def secret(self):
        self.time += self.seconds
        return Rand(5)


def audits(server, per_step=1.0):
    return GradientAudits(server, CLIENTS, lambda reply: reply.message("update")[0], per_step, 0.05)


def replied():
    """Return a reply of each client, all but the first over 32 samples, and their requests by place."""
    requests = {
        client: Request(
            0, {"parameters": (MADE.initial(),)}, {"first": 40.0 * client, "samples": 32.0 if client else 2.0}
        )
        for client in range(SIZE)
    }
    tasks = [ClientTask(client, {}, request, MADE.shards[client]) for client, request in requests.items()]
    return [CLIENTS(task)[1] for task in tasks], requests


def test_genuine_replies_pass_and_their_clients_are_known():
    replies, requests = replied()
    each = audits(Clock(), per_step=SIZE)
    assert each.find_forgeries(0, replies, requests) == {}
    assert each.known == set(range(SIZE))
    assert each.done == SIZE


@pytest.mark.integration
def test_replies_far_from_the_mean_are_recomputed_more_often_but_not_those_of_few_samples():
    replies, requests = replied()
    (update,) = replies[3].message("update")
    replies[3] = replace(replies[3], messages={"update": (-4 * update,)})
    drawn = Counter()
    for step in range(60):
        each = audits(Clock())
        forged = each.find_forgeries(step, replies, requests)
        drawn.update(each.known | forged.keys())
        assert forged.keys() <= {3}
    assert drawn[3] > 15
    assert drawn[0] < 15
    assert len(drawn) > 4


def test_fractional_audit_rate_is_met_on_average():
    replies, requests = replied()
    each = audits(Clock(), per_step=0.25)
    for step in range(80):
        each.find_forgeries(step, replies, requests)
    assert 8 < each.done < 35


def test_audits_take_a_tenth_of_the_servers_time_at_most():
    replies, requests = replied()
    server = Clock(seconds=1.0)
    each = audits(server)
    for step in range(100):
        each.find_forgeries(step, replies, requests)
        server.time += 1.0
    assert 8 <= each.done <= 13


def test_a_reply_without_its_request_is_not_judged():
    replies, _ = replied()
    each = audits(Clock())
    assert (
        each.find_forgeries(0, [replace(reply, messages={"update": (torch.ones(53),)}) for reply in replies], {}) == {}
    )
