from __future__ import annotations

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.prng import Rand, StepContext
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.coding_time import decoding_seconds, encoding_seconds
from quorate.exchange.exchange import Exchange


def test_computations_of_a_worker_follow_one_another_and_those_of_workers_overlap():
    async def program(node):
        both = [node.compute(lambda: 1, samples=10), node.compute(lambda: 2, samples=5)]
        results = [(await each, node.now()) for each in both]
        return node.rank, node.size, results

    expected = [(1, 1.0), (2, 1.5)]
    assert Simulator(2, Cluster(seconds_per_sample=0.1)).run(program) == [(0, 2, expected), (1, 2, expected)]


def test_a_worker_starts_from_the_state_that_the_recorder_restores():
    class Halfway:
        def restore(self, rank, shared, own):
            return 5, {"parameters": torch.tensor([float(rank)])}, own

        def commit(self, rank, step, now, loss, shared, own, metrics=None):
            assert step == 6

    async def program(node):
        start, shared, _ = node.restore({"parameters": torch.zeros(1)}, {})
        node.commit(start + 1, 0.0, shared, {})
        return start, shared["parameters"].item()

    assert Simulator(2, recorder=Halfway()).run(program) == [(5, 0.0), (5, 1.0)]


def test_secret_randomness_follows_from_the_seed_and_the_rank():
    async def program(node):
        return node.secret().seed

    drawn = [seed for run in (0, 1) for seed in Simulator(3, rand=Rand(run)).run(program)]
    assert len(set(drawn)) == 6
    assert Simulator(3, rand=Rand(1)).run(program) == drawn[3:]


def exchanged(codec, cluster, size=3, d=1000):
    """Return the seconds after which each worker has the sum of an exchange, and the trace."""
    trace = Trace(size)

    async def program(node):
        exchange, update = node.timed(Exchange(codec)), torch.ones(d)
        await exchange(node, update, exchange.init(update), StepContext(0, node.rank, size, Rand(0)))
        return node.now()

    return Simulator(size, cluster, trace=trace).run(program), trace


LINKS = {"uplink": 1e6, "downlink": 1e6, "latency": 0.005}


def test_an_exchange_takes_the_time_of_encoding_and_of_decoding_all_messages():
    codec = TopK(0.1)
    plain, _ = exchanged(codec, Cluster(**LINKS))
    timed, trace = exchanged(codec, Cluster(**LINKS, encoding=2.0))
    coding = 2 * (encoding_seconds(codec, 1000) + 3 * decoding_seconds(codec, 1000))
    assert plain == [pytest.approx(0.01 + 2 * Exchange(codec).message_bytes(torch.ones(1000)) / 1e6)] * 3
    assert timed == [pytest.approx(plain[0] + coding)] * 3
    assert trace.computing_seconds == [pytest.approx(coding)] * 3


def test_a_slower_machine_holds_up_the_others():
    cluster = Cluster(**LINKS, encoding=1.0, node=[{"ranks": [1], "encoding": 10.0}])
    codec = PowerSgd()
    (fast, slow, _), _ = exchanged(codec, cluster)
    (plain, *_), _ = exchanged(codec, Cluster(**LINKS))
    assert fast == slow == pytest.approx(plain + 10 * encoding_seconds(codec, 1000))


def test_messages_to_other_workers_take_the_overhead_one_after_the_other():
    (plain, *_), _ = exchanged(TopK(0.1), Cluster(**LINKS))
    timed, trace = exchanged(TopK(0.1), Cluster(**LINKS, overhead=0.003))
    assert timed == [pytest.approx(plain + 2 * 0.003)] * 3
    assert trace.computing_seconds == [pytest.approx(0.006)] * 3

    async def program(node):
        if node.rank:
            await node.recv(0, (torch.ones(1),), tag=1)
        else:
            for each in [node.send(dst, (torch.ones(1),), tag=1) for dst in (1, 2)]:
                await each
        return node.now()

    cluster = Cluster(uplink=float("inf"), downlink=float("inf"), latency=0.005, overhead=0.003)
    assert Simulator(3, cluster).run(program) == pytest.approx([0.006, 0.013, 0.016])


def test_charged_time_delays_the_next_computation():
    async def program(node):
        node.charge(0.5)
        before = node.now()
        await node.compute(lambda: None, samples=10)
        return before, node.now()

    assert Simulator(1, Cluster(seconds_per_sample=0.1)).run(program) == [(0.5, 1.5)]


def test_a_step_takes_as_long_as_a_computation_and_what_was_charged_meanwhile():
    class Clocks:
        def restore(self, rank, shared, own):
            return 0, shared, own

        def commit(self, rank, step, now, loss, shared, own, metrics=None):
            clocks.append(now)

    async def program(node):
        for step in (1, 2):
            computing = node.compute(lambda: None, samples=10)
            node.charge(0.5)
            await computing
            node.commit(step, 0.0, {}, {})

    clocks: list[float] = []
    Simulator(1, Cluster(seconds_per_sample=0.1), recorder=Clocks()).run(program)
    assert clocks == [1.5, 3.0]
