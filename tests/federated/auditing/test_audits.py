"""Recomputed replies: no honest reply is ever taken for a forgery, and every forgery is detected."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from quorate.core.errors import RecipeError, RunError
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.random_k import RandomK
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.federated import Request
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.auditing.audits import Auditor, require_data, require_stateless
from quorate.federated.client import ClientTask
from tests.federated.algorithms.laws import NAMES, examples
from tests.federated.algorithms.world import Federation
from tests.federated.homes import clients, training
from tests.tiny import classes
from tests.tiny import training as tiny

MADE = training()
STATEFUL = {"Ditto", "FedDyn", "FedPer", "FedRep", "LocalOnly", "Scaffold"}


def request(round: int = 0, **numbers: float) -> Request:
    return Request(round, {"parameters": (MADE.initial().clone(),)}, numbers)


def replied(each, client=0, of=None, memory=None):
    """Return a client's reply and its request."""
    of = of or request()
    return each(ClientTask(client, memory or {}, of, MADE.shards[client]))[1], of


@pytest.mark.slow
@pytest.mark.parametrize("codec", [None, Int8(), Qsgd(), RandomK(0.5), TopK(0.5)], ids=str)
@pytest.mark.parametrize("held_out", [0.0, 0.3])
def test_an_honest_reply_equals_the_recomputed_one_for_any_request(codec, held_out):
    each = clients(MADE, held_out=held_out)
    if codec is not None:
        each = replace(each, uplink=Exchange(codec))
    auditor = Auditor(each, MADE.shards)
    for of in (request(), request(3, factor=0.5), request(1, steps=2.0), request(2, steps=1e9)):
        for client in range(MADE.size):
            assert auditor.find_forgery(*replied(each, client, of)) is None


def test_every_part_of_a_reply_is_compared():
    each = clients(MADE)
    auditor = Auditor(each, MADE.shards, tolerance=0.01)
    honest, of = replied(each)
    (update,) = honest.message("update")
    nudged = update.clone()
    nudged[0] += update.norm() / 50
    forgeries = {
        "`update` has a relative error of 0.02 ": replace(honest, messages={"update": (nudged,)}),
        "`update` has a relative error of 2 ": replace(honest, messages={"update": (-update,)}),
        "samples = 150, but the recomputed value is 15": replace(honest, numbers=honest.numbers | {"samples": 150.0}),
        "steps = 7, but the recomputed value is 6": replace(honest, numbers=honest.numbers | {"steps": 7.0}),
        "loss = 0, but the recomputed value is": replace(honest, numbers=honest.numbers | {"loss": 0.0}),
        "`update` has": replace(replied(each, client=1)[0], client=0),
        "has a relative error": replace(replied(each, of=request(1))[0], round=0),
    }
    for message, forged in forgeries.items():
        found = auditor.find_forgery(forged, of)
        assert found is not None
        assert found.startswith("audited, it")
        assert message in found


def test_without_tolerance_one_bit_is_a_forgery():
    each = clients(MADE)
    honest, of = replied(each)
    (update,) = honest.message("update")
    off = update.clone()
    off[2] = torch.nextafter(off[2], torch.tensor(9.0))
    forged = replace(honest, messages={"update": (off,)})
    assert Auditor(each, MADE.shards).find_forgery(forged, of) is not None
    assert Auditor(each, MADE.shards, tolerance=1e-4).find_forgery(forged, of) is None


@pytest.mark.slow
@pytest.mark.parametrize("lr", [0.1, 1e-7])
def test_a_tolerance_allows_batched_training_even_after_convergence(lr):
    made = tiny(classes(n=120), 4)
    federation = Federation(FedAvg(), made, lr=lr, batch=5, epochs=3)
    together, auditor = CohortTrainer(made.gradient), Auditor(federation.client, made.shards, tolerance=0.001)
    differ = 0
    for _ in range(8):
        asked = federation.asked(range(4))
        for each, result in zip(asked, federation.client.run_batch(asked, together), strict=True):
            assert isinstance(result, tuple)
            assert auditor.find_forgery(result[1], each.request) is None
            differ += Auditor(federation.client, made.shards).find_forgery(result[1], each.request) is not None
        federation.round()
    assert differ > 0
    assert not together.reasons


@pytest.mark.parametrize("name", NAMES)
def test_only_algorithms_with_stateless_clients_can_be_audited(name):
    made = tiny()
    for algorithm in examples(name):
        each = Federation(algorithm, made).client
        given = algorithm, each.uplink, made.layout, made.initial(), each.settings
        if type(algorithm).__name__ in STATEFUL:
            with pytest.raises(
                RecipeError, match=r"keep a state of their own from round to round\nhint: name = .fed_avg."
            ):
                require_stateless(*given)
        else:
            require_stateless(*given)


def test_codecs_with_a_state_are_refused():
    each = clients(MADE)
    uplink = Exchange(ErrorFeedback(TopK(0.5)))
    with pytest.raises(
        RecipeError, match=r"keeps a residual from round to round\nhint: a \[\[codec\]\] without a state"
    ):
        require_stateless(FedAvg(), uplink, MADE.layout, MADE.initial(), each.settings)


def test_audits_need_the_clients_data():
    with pytest.raises(RunError, match=r"own samples, which this server does not have\nhint: add `secure_aggregation`"):
        require_data(training(1), 4)
