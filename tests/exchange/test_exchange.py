from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from math import nan

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from quorate.core import registry
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, RunError
from quorate.core.layout import Layout
from quorate.core.messages import MessageProperties, Visibility
from quorate.core.node import MAX_FULL_MESH
from quorate.core.prng import Rand, StepContext
from quorate.engines.simulator.node import SimulatedNode
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.codecs import Plain, Side, State
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.exchange.sparse_collectives import _sums_blocks, find_sparse_cost_function, is_lossy
from tests.exchange.codecs.laws import NAMES, of_name
from tests.exchange.shifted_codec import Shifted
from tests.tiny import randn, simulate


@dataclass(frozen=True)
class Sealed(Plain):
    """Let only the total be opened."""

    def wire(self, before: MessageProperties) -> MessageProperties:
        return replace(before, opens=Visibility.AGGREGATE_ONLY)

    encode, decode = Identity.encode, Identity.decode


def largest(updates: Tensor, weights: Tensor | None = None) -> Tensor:
    return updates.max(dim=0).values


def meet(exchange: Exchange, updates: list[Tensor], weights: tuple[float, ...] | None = None, **simulator):
    """Exchange one update of each worker; return each worker's result, and its codec's state."""
    size = len(updates)

    async def program(node):
        mine = updates[node.rank].clone()
        return await exchange(node, mine, exchange.init(mine), StepContext(3, node.rank, size, Rand(0)), weights)

    return simulate(program, size, **simulator)


@pytest.mark.integration
@given(n=st.integers(1, 6), d=st.integers(1, 9), seed=st.integers(0, 999), weighted=st.booleans())
@settings(deadline=None)
def test_all_routes_give_the_weighted_mean_to_every_worker(n, d, seed, weighted):
    updates = list(randn(n, d, seed=seed, dtype=torch.float64))
    raw = [1.0 + rank for rank in range(n)]
    weights = tuple(each / sum(raw) for each in raw) if weighted else None
    wanted = sum(update * (weights[rank] if weights else 1 / n) for rank, update in enumerate(updates))
    for codec in (Identity(), Chain((Identity(), Identity())), Shifted(), Chain((Identity(), Shifted()))):
        got = [each for each, _ in meet(Exchange(codec), updates, weights)]
        assert all(torch.equal(each, got[0]) for each in got)
        torch.testing.assert_close(got[0], wanted, rtol=1e-12, atol=1e-12)


def test_an_aggregator_that_must_see_each_update_sees_each():
    updates = [torch.tensor([1.0, 9.0]), torch.tensor([5.0, 2.0])]
    assert [each.tolist() for each, _ in meet(Exchange(aggregator=largest), updates)] == [[5.0, 9.0]] * 2


@pytest.mark.parametrize(
    ("exchange", "in_flight"),
    [
        (Exchange(), True),
        (Exchange(Sealed()), True),
        (Exchange(Shifted()), False),
        (Exchange(Shifted(summable=True)), True),
        (Exchange(aggregator=largest), False),
    ],
)
def test_use_of_all_reduce_follows_from_the_components(exchange, in_flight):
    assert exchange.uses_all_reduce is in_flight


def test_message_is_decoded_with_the_context_of_its_sender():
    updates = list(randn(4, 5, dtype=torch.float64))
    for combined, state in meet(Exchange(Shifted(), largest), updates):
        torch.testing.assert_close(combined, torch.stack(updates).max(dim=0).values)
        assert float(state["calls"]) == 1


def test_the_bytes_are_those_that_the_codec_emits():
    assert Exchange().message_bytes(torch.zeros(10)) == 40
    assert Exchange(Shifted()).message_bytes(torch.zeros(10, dtype=torch.float64)) == 88


def test_an_aggregator_that_needs_updates_which_the_codec_hides_is_refused():
    with pytest.raises(RecipeError) as error:
        Exchange(Sealed(), largest)
    assert str(error.value) == (
        'largest needs each worker\'s update, but Sealed reveals only their sum\nhint: name = "mean" in [aggregator]'
    )
    Exchange(Sealed(), mean)


@pytest.mark.usefixtures("shared_tensors")
def test_aliasing_checks_do_not_change_the_result():
    updates = list(randn(5, 7))
    for exchange in (Exchange(), Exchange(Shifted()), Exchange(aggregator=largest)):
        plain, watched = (meet(exchange, updates, check_aliasing=check_aliasing) for check_aliasing in (False, True))
        assert all(torch.equal(a, b) for (a, _), (b, _) in zip(plain, watched, strict=True))


def summed_by(codec):
    """Return the exchanges of a codec that may form its sum, by every sparse collective that it can be used with."""
    for name in registry.names("sparse_collective"):
        sparse = registry.build("sparse_collective", {"name": name})
        if _sums_blocks(sparse):
            continue
        if name == "gather" or (
            Exchange(codec).combines_entries and (Exchange(codec).has_error_feedback or not is_lossy(sparse))
        ):
            yield name, Exchange(codec, sparse_collective=sparse)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_a_codec_that_is_not_summable_is_never_summed(name, monkeypatch):
    """What is summed on its way, if anything, is an update of full length that was decoded before."""
    given = []
    plain = SimulatedNode.all_reduce
    monkeypatch.setattr(SimulatedNode, "all_reduce", lambda *args: given.append(args[1].clone()) or plain(*args))
    updates = list(randn(3, 40))
    for codec in of_name(name):
        facts = codec.wire(MessageProperties())
        if facts.summable and facts.aligned:
            continue
        for way, exchange in summed_by(codec):
            given.clear()
            meet(exchange, updates)
            assert bool(given) is (way == "dense")
            for rank, decoded in enumerate(given):
                at = StepContext(3, rank, 3, Rand(0))
                message, _ = exchange.encode(updates[rank].clone(), exchange.init(updates[rank]), at)
                torch.testing.assert_close(decoded, exchange.decode(message, updates[rank], at))


@dataclass(frozen=True)
class Counting(Shifted):
    """Note whose message is decoded."""

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        DECODED.append(at.rank)
        return super().decode(head, side, like, at)


DECODED: list[int] = []


@pytest.mark.parametrize("aggregator", [mean, largest])
@pytest.mark.parametrize("size", [4, MAX_FULL_MESH + 1])
@pytest.mark.usefixtures("shared_tensors")
def test_simulated_workers_decode_a_message_once_for_all(aggregator, size):
    DECODED.clear()
    meet(Exchange(Counting(), aggregator), list(randn(size, 3)))
    assert list(range(size)) == DECODED
    DECODED.clear()
    meet(Exchange(Counting(), aggregator), list(randn(4, 3)), check_aliasing=True)
    assert list(range(4)) == DECODED


@dataclass(frozen=True)
class Swelling(Plain):
    """Emit longer messages on higher ranks than declared."""

    def wire(self, before: MessageProperties) -> MessageProperties:
        return replace(before, summable=False)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        return torch.cat([x, x[: at.rank]]), (), state

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        return head[: len(like)]


def test_messages_of_other_lengths_than_declared_are_refused():
    with pytest.raises(RunError, match=r"rank 1 sent float32\[6\], but Swelling emits float32\[5\]"):
        meet(Exchange(Swelling()), list(randn(2, 5)))


@pytest.mark.integration
@pytest.mark.parametrize("size", [2, 5, MAX_FULL_MESH, MAX_FULL_MESH + 1])
def test_few_workers_gather_directly(size):
    links = Cluster(seconds_per_sample=0.0, uplink=1e3, downlink=1e3, latency=0.5)
    hops = 1 if size <= MAX_FULL_MESH else size - 1

    async def program(node):
        exchange, mine = Exchange(Shifted()), torch.zeros(9)
        await exchange(node, mine, exchange.init(mine), StepContext(0, node.rank, size, Rand(0)))
        return node.now()

    assert simulate(program, size, links) == pytest.approx([hops * 1.0 + (size - 1) * 40 / 1e3] * size)


@dataclass(frozen=True)
class Together(Plain):
    """Sum by a collective of its own."""

    encode, decode = Identity.encode, Identity.decode

    async def meet(self, node, update, state, at, share, collective):
        return await collective(node, update, share), state


def test_a_collective_codec_can_not_encode_for_a_single_worker():
    exchange = Exchange(Together())
    assert [each.tolist() for each, _ in meet(exchange, [torch.ones(2), 3 * torch.ones(2)])] == [[2.0, 2.0]] * 2
    with pytest.raises(RunError) as error:
        exchange.encode(torch.ones(2), {}, StepContext(0, 0, 2, Rand(0)))
    assert str(error.value) == (
        "Together needs collective communication of all workers, but this program sends messages to single workers"
        '\nhint: a program with collective communication, e.g. name = "local_sgd" in [program], or another codec'
    )


def sparse(name):
    return registry.build("sparse_collective", {"name": name})


@pytest.mark.parametrize(
    ("codec", "aggregator", "name", "expected"),
    [
        (
            Identity(),
            mean,
            "ring",
            "sums selected entries, but identity begins with no sparsifier\nhint: leave out",
        ),
        (Chain((Identity(), TopK(0.1))), mean, "auto", "begins with no sparsifier"),
        (TopK(0.1), largest, "ring", "returns a sum, but largest needs each worker's update\nhint: leave out"),
        (TopK(0.1), mean, "tree", 'lost without error feedback\nhint: put [[codec]] name = "error_feedback" first'),
    ],
)
def test_incompatible_sparse_collective_is_refused(codec, aggregator, name, expected):
    with pytest.raises(RecipeError) as error:
        Exchange(codec, aggregator, sparse_collective=sparse(name))
    assert f"the sparse collective `{name}`" in str(error.value)
    assert expected in str(error.value)
    Exchange(ErrorFeedback(TopK(0.1)), sparse_collective=sparse(name))


def test_one_s_own_sparse_collective_has_no_cost():
    async def mine(node, message):
        return await sparse("gather")(node, message)

    exchange = Exchange(TopK(0.5), sparse_collective=mine)
    assert find_sparse_cost_function(mine) is None
    got = [each.tolist() for each, _ in meet(exchange, [torch.tensor([2.0, 1.0]), torch.tensor([0.0, 4.0])])]
    assert got == [[1.0, 2.0]] * 2


def test_group_exchange_uses_group_ranks_and_reports_global_ranks():
    """Whatever rank and size the context names, the members decode each other's random numbers."""
    reported, updates = [], randn(4, 5)
    exchange = Exchange(Shifted(), largest, on_scores=lambda scores: reported.append(scores.ranks))

    async def program(node):
        if node.rank == 0:
            return None
        at = StepContext(0, node.rank, node.size, Rand(0))
        total, _ = await exchange(node.among([3, 1, 2]), updates[node.rank].clone(), exchange.init(updates[0]), at)
        return total

    expected = largest(updates[[3, 1, 2]])
    for total in simulate(program, 4)[1:]:
        torch.testing.assert_close(total, expected)
    assert reported == [(3, 1, 2)]


@pytest.mark.parametrize("exchange", [Exchange(TopK(0.5)), Exchange(Shifted(summable=True))])
def test_an_error_in_a_group_names_the_worker_by_its_number_in_the_whole_run(exchange):
    async def program(node):
        if node.rank:
            update = torch.full((4,), nan if node.rank == 2 else 0.0)
            await exchange(node.among([2, 1]), update, exchange.init(update), StepContext(0, 0, 2, Rand(0)))

    with pytest.raises(RunError, match="step 1, rank 2: entry 0 of the update is nan"):
        simulate(program, 3)


def laid_out_with_buffers(exchange: Exchange, d: int, buffers: int) -> Exchange:
    places = (("weight", torch.Size([d]), 0), ("running_mean", torch.Size([buffers]), d))
    return exchange.laid_out(Layout(places, d + buffers, torch.float32, buffers))


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_buffers_are_averaged_without_a_further_round_of_communication(name):
    """The exchange takes as long as one without them, but for their bytes, and the codec does not change them."""
    d, buffers, updates = 96, 5, list(randn(3, 101))
    links = Cluster(seconds_per_sample=0.0, uplink=1e6, downlink=1e6, latency=0.5)

    async def program(node, exchange, length):
        mine = updates[node.rank][:length].clone()
        total, _ = await exchange(node, mine, exchange.init(mine), StepContext(3, node.rank, 3, Rand(0)))
        return total, node.now()

    for codec in of_name(name):
        if name == "adaptive":
            continue
        for way, exchange in summed_by(codec):
            whole = laid_out_with_buffers(exchange, d, buffers)
            alone = exchange.laid_out(whole.layout.parameters)
            ends = simulate(partial(program, exchange=whole, length=d + buffers), 3, links)
            without = simulate(partial(program, exchange=alone, length=d), 3, links)
            for (total, ended), (parameters, before) in zip(ends, without, strict=True):
                torch.testing.assert_close(total[d:], torch.stack(updates).mean(0)[d:])
                torch.testing.assert_close(total[:d], parameters)
                beside = 0.0 if way == "gather" and not exchange.uses_all_reduce else 4.0  # seconds of an all-reduce
                assert before <= ended < max(before, beside) + 0.1
