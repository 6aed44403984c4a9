from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
import torch

from quorate.engines.processes.coroutines import drive
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice.script_links import list_good_links, measure_each_link, measure_links
from quorate.programs.auto_choice.timings import Timings, forecast_streams
from tests.programs.auto_choice.stand_ins import Node, Script

UNKNOWN = Timings((1.0,) * 4, 1.0)


class Mesh(Node):
    """Workers whose links take `slowdowns` times `per_byte`; the slower end decides the time of a message."""

    def __init__(self, slowdowns, **settings):
        super().__init__(len(slowdowns), **settings)
        self.slowdowns = torch.tensor(slowdowns, dtype=torch.float64)
        self.probes = []
        self.time = 50.0
        self.counted = 0

    def count_call(self):
        self.counted += 1

    def _gather_numbers(self, own):
        self.time += self.latency
        return super()._gather_numbers(own)

    def _get_arrivals(self):
        return self._arrivals.tolist()

    def _open_hops(self, ranks=None):
        ranks = ranks or range(self.size)

        async def start(parts, combine, like, lane):
            assert len(parts) == len(like) == len(ranks)
            began = self.time + (not self.probes)  # connecting takes a second
            self.probes.append(len(parts[0][0]))
            seconds = self.probes[-1] * (len(ranks) - 1) * self.per_byte
            results = []
            for rank in ranks:
                self._arrivals = seconds * self.slowdowns.clamp(min=self.slowdowns[rank])
                self.time = began + self.latency + seconds * self.slowdowns[rank].item()
                results.append(combine([]))
            assert [each.shape for (each,) in results] == [each.shape for (each,) in like]
            return results

        return start


@pytest.mark.parametrize(
    ("latency", "per_byte", "delays", "lengths"),
    [
        (0.001, 1e-6, [], [4096, 16384, 16384]),  # until one takes 50 ms
        (0.03, 1e-6, [], [4096, 16384, 32768, 32768]),  # or four latencies
        (0.001, 1e-8, [0] * 6 + [0.01], [4096, 16384, 32768, 32768]),  # or is the whole model
        (0.001, 1e-6, [1, 1, 1, 0, 1, 0, 0, 1], [4096, 4096, 16384, 16384]),
    ],
)
def test_all_reduces_grow_until_they_show_the_rate_despite_single_delays(latency, per_byte, delays, lengths):
    node = Node(latency=latency, per_byte=per_byte)
    node.delays = list(delays)
    node.of_last = lambda own: own / 2
    timings = drive(measure_links(node, Script(entries=32768), UNKNOWN))
    assert (timings.latency, timings.rate) == pytest.approx((latency, 1 / per_byte), rel=0.005)
    assert node.lengths == [1] * 4 + lengths


@pytest.mark.parametrize(
    ("latency", "per_byte", "largest"), [(0.011, 2e-6, 1 << 15), (0.1, 2e-6, 1 << 17), (0.011, 1e-9, 1 << 21)]
)
def test_distant_links_are_probed_directly_and_described_as_a_ring(latency, per_byte, largest):
    node = Mesh([1] * 4, latency=latency, per_byte=per_byte)
    timings = drive(measure_links(node, Script(), UNKNOWN))
    # A ring of four has three hops, and each worker sends 2 x 3/4 of the bytes.
    assert (timings.latency, timings.rate) == pytest.approx((3 * latency, 1 / (1.5 * per_byte)), rel=0.005)
    assert node.probes[:4] == [1, 1, 512, 2048]
    assert (node.probes[-1], node.lengths) == (largest, [])


@pytest.mark.parametrize(("size", "latency"), [(2, 0.1), (3, 0.009)])
def test_two_workers_and_near_ones_are_not_probed(size, latency):
    node = Mesh([1] * size, latency=latency)
    node.of_last = lambda own: own + 1  # which has come early, and waited
    drive(measure_links(node, Script(), UNKNOWN))
    assert node.probes == []


def test_two_workers_have_only_one_link():
    assert drive(measure_each_link(Node(2), Script(), UNKNOWN)) == (UNKNOWN, [1, 1])


@pytest.mark.parametrize(
    ("slowdowns", "rank", "own"),
    [([1, 9, 1], 0, 1), ([1, 9, 1], 1, 9), ([1, 40, 5, 1, 1], 2, 5), ([1, 40, 5, 1, 1], 3, 1), ([2, 2, 2], 0, 2)],
)
def test_each_worker_finds_the_rate_of_its_own_link_behind_thinner_ones(slowdowns, rank, own):
    node = Mesh(slowdowns, rank=rank, per_byte=1e-6)
    node.progress = (1, 4)
    node.of_last = lambda _: torch.tensor([0.5e-6, 0.02, 7])  # the best link, whose worker has made three more calls
    timings, found = drive(measure_each_link(node, Script(), UNKNOWN))
    peers = node.size - 1
    assert (found[rank], found[-1]) == pytest.approx((2 * own, 1), rel=0.005)
    assert (timings.latency, timings.rate) == pytest.approx((0.02 * peers, 1e6 * node.size / peers))
    assert node.counted == 3


def test_a_link_is_among_the_thinnest_if_it_is_far_from_the_best_and_near_the_worst():
    for times, good in (([2, 2, 2, 3.6, 3.7], [0, 1, 2, 3]), ([1, 1, 1, 1, 5, 5.1, 10], [0, 1, 2, 3, 4])):
        own = torch.tensor(times, dtype=torch.float64)
        seconds = torch.maximum(own, own[:, None])
        assert list_good_links(seconds) == good
        assert seconds.isfinite().all()


@pytest.mark.parametrize("size", [2, 4])
def test_a_stream_between_gpus_is_forecast_from_its_own_connections(size):
    class FastNccl(Mesh):
        between_gpus = True

        async def all_reduce(self, tensor, weight=1.0):
            self.time += 1e-9 * tensor.nbytes

    script = Script()
    timings = drive(measure_links(FastNccl([1] * size, per_byte=1e-6), script, Timings((1.0,) * size, 1.0)))
    assert timings.rate == pytest.approx(1e9, rel=0.005)
    # Each worker sends 2 (n - 1) / n of a message.
    on_sockets = Timings(timings.rates, 1.0, rate=1e6 * size / (2 * (size - 1)))
    found, expected = (forecast_streams(script, Exchange(), each)[0].transfer for each in (timings, on_sockets))
    assert found == pytest.approx(expected, rel=0.005)
    assert Timings.from_state(timings.state()).stream_links == timings.stream_links


@pytest.mark.parametrize("latency", [0.001, 0.02], ids=["all-reduces", "probes"])
def test_shards_send_the_same_messages_together_and_find_the_slowest_rate(latency):
    barrier = Barrier(2, timeout=60)
    values = [None, None]

    def measure(shard):
        node = Mesh([1] * 3, latency=latency, per_byte=(1e-6, 8e-6)[shard])
        sent = []

        def gather_shards(value):
            sent.append(len(node.lengths + node.probes))
            values[shard] = value
            barrier.wait()
            gathered = list(values)
            barrier.wait()
            return gathered

        script = Script(entries=32768 - 128 * shard, gather_shards=gather_shards)
        return drive(measure_links(node, script, UNKNOWN)), node.lengths + node.probes, sent

    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(measure, range(2))
    assert first == second
    timings, sizes, sent = first
    assert 1 / timings.rate >= 7.9e-6
    assert all(number in sent for number, size in enumerate(sizes) if size > 1)  # each begins after a meeting
