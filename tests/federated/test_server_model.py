"""The server's half of an algorithm: validation and aggregation of replies, and the step of the model."""

import math
import re
from dataclasses import replace
from functools import partial

import pytest
import torch

from quorate.core import registry
from quorate.core.prng import StepContext
from quorate.core.settings import PrivacySettings
from quorate.exchange.aggregators.majority_vote import majority_vote
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import CollectiveCodec, Exchange
from quorate.federated import InMemoryReply
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.client import uplink_context
from quorate.federated.server_model import ServerModel, _adds_all_entries
from quorate.privacy import Privacy
from quorate.training.outer_optimizers.momentum import Momentum
from quorate.training.outer_optimizers.sgd import Sgd
from tests.exchange.codecs.laws import of_name
from tests.federated.homes import training
from tests.tiny import classes, randn

MADE = training()
D = MADE.layout.numel


def model(uplink=None, downlink=None, optimizer=None) -> ServerModel:
    return ServerModel(MADE, uplink or Exchange(), downlink or Exchange(), FedAvg(), optimizer or Sgd(), MADE.size)


def reply(client: int, update=None, samples: float = 10.0, **numbers) -> InMemoryReply:
    update = randn(D, seed=client) if update is None else update
    return InMemoryReply(client, 0, {"update": (update,)}, {"samples": samples, "steps": 1.0, "loss": 0.5} | numbers)


def test_the_step_is_the_mean_by_samples():
    each = model()
    loss, metrics = each.update([reply(0, samples=30.0, loss=1.0), reply(1, samples=10.0, loss=3.0)])
    wanted = MADE.initial() - (0.75 * randn(D, seed=0) + 0.25 * randn(D, seed=1))
    torch.testing.assert_close(each.parameters, wanted)
    assert loss == pytest.approx(1.5)
    assert metrics["clients"] == 2.0
    assert each.known.samples == {0: 30.0, 1: 10.0}


def test_discounts_move_weight_to_others_or_shorten_the_step():
    moved, damped = model(), model()
    replies = [reply(0), reply(1)]
    moved.update(replies, [1.0, 0.0])
    damped.update(replies, [1.0, 0.0], damped=True)
    torch.testing.assert_close(moved.parameters, MADE.initial() - randn(D, seed=0))
    torch.testing.assert_close(damped.parameters, MADE.initial() - randn(D, seed=0) / 2)


def test_an_aggregator_that_needs_individual_updates_receives_them():
    each = model(Exchange(aggregator=majority_vote))
    each.update([reply(client, torch.full((D,), sign)) for client, sign in enumerate((1.0, 1.0, -1.0))])
    torch.testing.assert_close(each.parameters, MADE.initial() - 1.0)


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (reply(0, torch.full((D,), math.nan)), "NaN or infinity"),
        (reply(0, torch.cat([torch.full((1,), math.inf), torch.zeros(D - 1)])), "NaN or infinity"),
        (reply(0, torch.zeros(D + 1)), r"float32\[16\], not float32\[15\]"),
        (reply(0, torch.zeros(D, dtype=torch.float64)), "float64"),
        (reply(0, torch.zeros(D, 1)), "update"),
        (InMemoryReply(0, 0, {"other": (torch.zeros(D),)}, reply(0).numbers), "can't be decoded"),
        (InMemoryReply(0, 0, {"update": ()}, reply(0).numbers), "update"),
        (reply(0, samples=-1.0), "its `samples` is -1"),
        (reply(0, samples=math.nan), "its `samples` is nan"),
        (reply(0, loss=math.inf), "its `loss` is inf"),
        (InMemoryReply(0, 0, reply(0).messages, {"samples": 1.0, "loss": 1.0}), "its `steps` is None"),
    ],
)
def test_an_invalid_reply_is_rejected_with_the_reason(bad, why):
    error = model().validate(bad)
    assert error is not None
    assert re.search(why, error), error


def test_a_valid_reply_may_have_large_numbers():
    assert model().validate(reply(0)) is None
    assert model().validate(reply(0, torch.full((D,), 3e38))) is None


def test_indices_outside_the_update_are_rejected():
    sparse = Exchange(TopK(0.2))
    head, *side = sparse.encode(randn(D), sparse.init(randn(D)), StepContext(0, 0, MADE.size, MADE.rand))[0]
    broken = InMemoryReply(0, 0, {"update": (head, *(torch.full_like(each, 255) for each in side))}, reply(0).numbers)
    assert model(sparse).validate(broken) is not None


def encoded(exchange: Exchange, count: int = 4) -> list[InMemoryReply]:
    """Return replies whose updates are encoded as clients do it."""
    replies = []
    for client in range(count):
        at = uplink_context(MADE, MADE.size, "update", client, 0)
        message, _ = exchange.encode(randn(D, seed=client), exchange.init(randn(D)), at)
        replies.append(InMemoryReply(client, 0, {"update": message}, reply(client).numbers))
    return replies


def decodings(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Return a dictionary that counts how often `Qsgd` decodes a message, and how often a block of one."""
    counts = {"decode": 0, "dequantize": 0}

    def counted(name, method):
        def call(self, *args):
            counts[name] += 1
            return method(self, *args)

        return call

    for name in counts:
        monkeypatch.setattr(Qsgd, name, counted(name, getattr(Qsgd, name)))
    return counts


@pytest.mark.parametrize("codec", [Qsgd(), ErrorFeedback(Qsgd(levels=127)), Chain((Qsgd(),))], ids=str)
@pytest.mark.parametrize("aggregator", [mean, majority_vote])
def test_each_reply_is_decoded_once(monkeypatch, codec, aggregator):
    exchange, counts = Exchange(codec, aggregator), decodings(monkeypatch)
    replies, each = encoded(exchange), model(exchange)
    counts |= dict.fromkeys(counts, 0)
    for one in replies:
        assert each.validate(one) is None
    each.update(replies)
    assert counts == {"decode": len(replies), "dequantize": len(replies)}


def test_a_sum_keeps_no_more_decoded_updates_than_the_cache_holds(monkeypatch):
    monkeypatch.setattr("quorate.federated.server_model.CACHE_BYTES", 3 * 4 * D)
    exchange, counts = Exchange(Qsgd()), decodings(monkeypatch)
    replies, each = encoded(exchange, 5), model(exchange)
    counts |= dict.fromkeys(counts, 0)
    for one in replies:
        assert each.validate(one) is None
    each.update(replies)
    assert counts == {"decode": 5, "dequantize": 5 + 2}


@pytest.mark.parametrize("name", registry.names("codec"))
@pytest.mark.parametrize("aggregator", [mean, majority_vote])
def test_updates_decoded_by_the_validation_give_the_same_bits_as_their_messages(name, aggregator):
    for codec in of_name(name):
        if isinstance(codec, CollectiveCodec):
            continue  # clients can't use it
        exchange = Exchange(codec, aggregator)
        validated, other = model(exchange), model(exchange)
        replies = encoded(exchange)
        for one in replies:
            assert validated.validate(one) is None
        validated.update(replies)
        other.update(replies)
        assert torch.equal(validated.parameters, other.parameters), codec


@pytest.mark.parametrize("name", registry.names("codec"))
def test_codecs_of_all_entries_add_the_bits_that_they_decode(name):
    update, total, d = randn(5003), randn(5003, seed=1), 5003
    for codec in of_name(name):
        if isinstance(codec, CollectiveCodec) or not _adds_all_entries(codec, d):
            continue
        at = StepContext(0, 0, 4, MADE.rand)
        head, side, _ = codec.encode(update.clone(), codec.init(update), at)
        added = total.clone()
        codec.add(added, head.clone(), side, 0.3, at)
        assert torch.equal(added, total.add(codec.decode(head, side, update, at), alpha=0.3)), codec


def test_a_reply_that_replaces_a_validated_one_is_decoded_itself():
    exchange = Exchange(Qsgd())
    first, second = encoded(exchange, 2)
    each, other = model(exchange), model(exchange)
    assert each.validate(first) is None
    forged = replace(first, messages=second.messages)
    each.update([forged])
    other.update([forged])
    assert torch.equal(each.parameters, other.parameters)


def test_a_model_continues_from_its_state():
    downlink = Exchange(ErrorFeedback(TopK(0.3)))
    whole, first = model(downlink=downlink, optimizer=Momentum()), model(downlink=downlink, optimizer=Momentum())
    for each in (whole, first):
        each.broadcast(0)
        each.update([reply(0), reply(1)])
    second = model(downlink=downlink, optimizer=Momentum())
    second.load(first.state())
    assert all(
        torch.equal(*pair)
        for pair in zip(whole.broadcast(1)["parameters"], second.broadcast(1)["parameters"], strict=True)
    )
    for each in (whole, second):
        each.update([reply(2)])
    assert torch.equal(whole.parameters, second.parameters)
    assert whole.known == second.known


def test_the_next_step_does_not_write_to_the_broadcast():
    each = model()
    (sent,) = each.broadcast(0)["parameters"]
    before = sent.clone()
    each.update([reply(0)])
    assert torch.equal(sent, before)


@pytest.mark.parametrize("is_validated", [True, False])
def test_16_bit_updates_are_clipped_and_summed_in_float32(is_validated):
    made = training(task=classes(partial(torch.nn.Linear, 6, 30, dtype=torch.bfloat16), dtype=torch.bfloat16))
    uplink = Exchange(privacy=Privacy(PrivacySettings(clip_norm=9.0)))
    server = ServerModel(made, uplink, Exchange(), FedAvg(), Sgd(), made.size)
    updates = randn(4, made.layout.numel).bfloat16()
    replies = [reply(client, update) for client, update in enumerate(updates)]
    if is_validated:
        assert not any(map(server.validate, replies))
    server.update(replies)
    step = 9 * torch.nn.functional.normalize(updates.double()).mean(0)
    torch.testing.assert_close(server.parameters, made.initial() - step.bfloat16(), rtol=0, atol=0)
