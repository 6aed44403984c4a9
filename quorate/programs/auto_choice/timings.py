"""Measures machines and links for `auto`, and finds the workers that would slow the others down.

All workers call these functions together, and get the same results. Measuring costs time that a short training run
can't win back, so an exchange is timed only if it may save much more than its trial takes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from math import inf
from typing import Self

import torch
from torch import Tensor

from quorate.core.flat_views import read_slice
from quorate.core.messages import Message
from quorate.core.node import MAX_FULL_MESH, Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, leaf
from quorate.exchange.codecs.common.properties import get_independent_block
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.coding_time import decoding_seconds, encoding_seconds
from quorate.exchange.collectives.backend import backend
from quorate.exchange.collectives.common.halves import _native_all_to_all, all_to_all
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice.ways import SCATTERED, STREAMED, Options, Way, candidate_exchanges
from quorate.programs.common.load_balancing import split_by_speed
from quorate.programs.common.transfer import Transfer, make_buckets
from quorate.programs.local_steps.change_buckets import can_stream
from quorate.programs.local_steps.gpu_costs import GpuSeconds
from quorate.programs.local_steps.planner import (
    Link,
    Workers,
)
from quorate.training.training import Training

_SLOW = 2.0  # seconds from which on an exchange is not timed
_ENTRIES = 1 << 12  # of the first all-reduce that measures the rate of the links
_QUICK, _ATTEMPTS = 0.05, 3  # seconds below which something is timed again, and the largest number of attempts
_NOTICEABLE = 0.01  # seconds that a message must add to the latency, so that the rate can be told from it
# A transfer of at least so many seconds and latencies is timed once, since opening connections adds little to it.
_LONG, _LONG_IN_LATENCIES = 0.5, 50
_TRIAL_SHARE = 0.25  # of the time that an exchange may save, which its trial may take
_ONE_PASS = 1e-9  # seconds per entry that a codec needs at least
_WITHOUT_KERNELS = 4  # times the coding time of `int2`, which the other codecs of `streaming_sgd` need
_STREAM_CALLS = 5e-4  # seconds per round and peer
_FEW = 8  # workers, whose shards are taken as equal, since the difference matters little for so few
_SLOWER_LINK = 2.0  # ratio of transfer times from which on a link counts as slow
_PROBE = (1 << 19) + 1  # tag of the messages that time single links


@dataclass(frozen=True)
class Timings:
    """The measured speeds of the workers and of their links.

    Args:
        rates: samples per second of each worker; zeros if computing takes no measurable time.
        alone: seconds of a step that the fastest worker computes alone; 0 if they are not known.
        left_out: the ranks that would slow the others down; the remaining fields describe the others.
        latency: seconds of an all-reduce of one entry.
        rate: bytes per second of a large all-reduce.
        timed: measured seconds of each candidate exchange; negative for those that have not been timed.
        stream_links: the latency and the seconds per byte of a stream, if it may take another network than all-reduces.
    """

    rates: tuple[float, ...]
    alone: float
    left_out: tuple[int, ...] = ()
    latency: float = 0.0
    rate: float = inf
    timed: tuple[float, ...] = ()
    stream_links: tuple[float, ...] = ()

    @property
    def members(self) -> list[int]:
        """The ranks that are not left out."""
        return Way(left_out=self.left_out).members(len(self.rates))

    @property
    def fastest(self) -> int:
        """The rank that computes fastest."""
        return self.rates.index(max(self.rates))

    def step_seconds(self, total: int, smallest: int) -> float:
        """Return the seconds in which the members compute `total` samples, of which each gets at least `smallest`."""
        rates = [self.rates[rank] for rank in self.members]
        if min(rates) <= 0:
            return 0.0
        return max(total / sum(rates), min(smallest, total // len(rates)) / min(rates))

    def with_links(self, latency: float, per_byte: float) -> Timings:
        """Return the timings with newly measured seconds of the links, on which no exchange has been timed."""
        return replace(self, latency=latency, rate=1 / per_byte if per_byte else inf, timed=(), stream_links=())

    def for_stream(self) -> Timings:
        """Return the timings with the links that a stream uses."""
        return self.with_links(*self.stream_links) if self.stream_links else self

    def state(self) -> Mapping[str, Tensor]:
        """Return the timings as float64 tensors, to be committed."""
        lengths = [len(self.rates), len(self.left_out)]
        numbers = [self.alone, self.latency, 1 / self.rate, *lengths, *self.rates, *self.left_out, *self.timed]
        state = {"timings": torch.tensor(numbers, dtype=torch.float64, device="cpu")}
        if self.stream_links:
            state["stream_links"] = torch.tensor(self.stream_links, dtype=torch.float64, device="cpu")
        return state

    @classmethod
    def from_state(cls, state: Tree) -> Self:
        """Restore the timings from committed state."""
        alone, latency, per_byte, size, absent, *rest = leaf(state, "timings").tolist()
        rates, left_out, timed = rest[: int(size)], rest[int(size) : int(size + absent)], rest[int(size + absent) :]
        rate = 1 / per_byte if per_byte else inf
        stream_links = leaf(state, "stream_links").tolist() if "stream_links" in state else ()
        return cls(tuple(rates), alone, tuple(map(int, left_out)), latency, rate, tuple(timed), tuple(stream_links))


class Forecaster:
    """Forecasts the step time of each training strategy from measured timings.

    Args:
        exchange: the recipe's exchange.
        overlaps: whether `local_sgd` may continue while an average is being exchanged.
        gpu: the costs of the slowest worker, if all have GPUs.
        least_coding: seconds per entry that any codec is assumed to need before its trial.
        knows_dense: whether the measured rate is that of the uncompressed exchange, which then needs no trial.
    """

    def __init__(
        self,
        training: Training,
        exchange: Exchange,
        workers: Workers,
        timings: Timings,
        *,
        overlaps: bool = False,
        gpu: GpuSeconds | None = None,
        least_coding: float = 0.0,
        knows_dense: bool = False,
    ) -> None:
        """Estimate the communication and coding time of each candidate exchange from measured timings."""
        size, like = len(timings.members), training.initial()
        ways = [replace(way, left_out=timings.left_out) for way in candidate_exchanges(exchange, training.layout, size)]
        silent = replace(exchange, on_update=None, on_scores=None)
        self._training, self._exchanges = training, [way.exchange(silent, training.layout) for way in ways]
        self.timings = timings if len(timings.timed) == len(ways) else replace(timings, timed=(-1.0,) * len(ways))
        travelling, self._estimates, self._hopes = list[float](), list[float](), list[float]()
        for way, each in zip(ways, self._exchanges, strict=True):
            transfer = each.message_bytes(like) / timings.rate
            rounds = 2 if each.runs_own_collective else 1
            decoded = 1
            if way.collective == SCATTERED:
                decoded = 2
            elif not each.uses_all_reduce:
                transfer *= size / 2  # a worker receives n - 1 messages, not 2 (n - 1) / n times a summed one
                decoded = size
            coding = encoding_seconds(each.codec, len(like)) + decoded * decoding_seconds(each.codec, len(like))
            travelling.append(rounds * timings.latency + transfer)
            self._estimates.append(travelling[-1] + coding)
            # The backend's all-reduce has been measured; other collectives may need fewer hops.
            is_measured = each.uses_all_reduce and each.collective is backend
            self._hopes.append(travelling[-1] if is_measured else rounds * timings.latency / size + transfer)
            if not isinstance(each.codec, Identity):
                self._hopes[-1] += least_coding * len(like)
        self._knows_first = knows_dense and isinstance(self._exchanges[0].codec, Identity)
        streams = forecast_streams(training, exchange, timings, gpu)
        self.options = Options(ways, workers, timings.alone, travelling if overlaps else (), training.any_data, streams)

    def _exchange_seconds(self, untimed: Sequence[float]) -> list[float]:
        """Return each exchange's measured time, or the given estimate if it has not been timed."""
        return [timed if timed >= 0 else other for timed, other in zip(self.timings.timed, untimed, strict=True)]

    def forecast_first_exchange(self) -> float:
        """Return the seconds of the least lossy exchange, which is the user's own if one is given."""
        return self._exchange_seconds(self._estimates)[0]

    def best(self, longest: int, compression: int) -> Way:
        """Return the best strategy within the limits, without further measurements; see `Options.best`."""
        return self.options.best(self._exchange_seconds(self._estimates), longest, compression)

    async def time_exchanges(self, node: Node, longest: int, compression: int, done: int, steps: int) -> None:
        """Time the most promising exchanges within the limits, until the best is timed or trials no longer pay off.

        Args:
            node: the node of all workers.
            done: number of steps done.
            steps: number of remaining steps over which a better choice can pay off.
        """
        options, hopes, members = self.options, list(self._hopes), self.timings.members
        while True:
            way = options.best(self._exchange_seconds(hopes), longest, compression)
            if way.streams:  # its exchanges hide behind steps, which a trial does not have
                return
            number = next(number for number, other in enumerate(options.ways) if other.has_same_exchange(way))
            if self._knows_first and not number:
                return
            if self.timings.timed[number] >= 0 or hopes[number] == inf:
                return
            # Without a trial, only the first exchange is known, since it resembles the all-reduce that was measured.
            known = self._exchange_seconds([self._estimates[0], *[inf] * (len(hopes) - 1)])
            least = options.cost(options.best(known, longest, compression))
            if options.mixed and options.alone:
                least = min(least, options.alone)
            trial = 2 * hopes[number] + self.timings.latency
            if hopes[number] >= _SLOW or trial > _TRIAL_SHARE * (least - options.cost(way)) * steps:
                hopes[number] = inf
                continue
            taken = 0.0
            if node.rank in members:
                taken = await self._time_exchange(node.among(members), self._exchanges[number], done)
            if self.timings.left_out:
                taken = max(await gather_scalar(node, self._training, taken))
            timed = (*self.timings.timed[:number], taken, *self.timings.timed[number + 1 :])
            self.timings = replace(self.timings, timed=timed)

    async def _time_exchange(self, node: Node, exchange: Exchange, done: int) -> float:
        """Return the seconds that an exchange takes; a short one is timed after a warm-up that opens connections."""
        training = self._training
        update = training.initial()
        context = StepContext(done, node.rank, node.size, training.rand)
        transfer = Transfer(make_buckets(node, exchange, update), exchange.init(update))
        expected = exchange.message_bytes(update) / self.timings.rate
        attempts = 2
        if expected >= max(_LONG, _LONG_IN_LATENCIES * self.timings.latency):
            attempts = 1
        elif expected < _NOTICEABLE:
            attempts = _ATTEMPTS
        taken = []
        for _ in range(attempts):
            began = node.now()
            transfer.start(partial(read_slice, update), context, None)
            async for _ in transfer:
                pass
            taken.append(node.now() - began)
        return max(await gather_scalar(node, training, min(taken[1:] or taken)))


def forecast_streams(
    training: Training, exchange: Exchange, timings: Timings, gpu: GpuSeconds | None = None
) -> list[Link]:
    """Return the times of `streaming_sgd`; [] if the recipe's own exchange, the model or idle workers rule it out."""
    like = training.initial()
    if not exchange.is_default:
        return []
    if timings.left_out or like.is_complex() or not can_stream(like):
        return []
    timings = timings.for_stream()
    size = len(timings.rates)
    hops = 2 if size > 2 else 1
    # The messages go directly, where the all-reduce passes through all workers.
    latency = hops * timings.latency / max(1, size - 1)
    streams = []
    for codec in STREAMED:
        way = Way(codec=codec)
        # Either route moves as many bytes as an all-reduce of one message.
        own = way.exchange(exchange, training.layout)
        transfer = own.message_bytes(like) / timings.rate
        block = 0.0
        if hops == 2 and (size > _FEW or (training.script is not None and training.script.has_clock)):
            block = transfer * size * min(1.0, (get_independent_block(own.codec) or 1) / len(like))
        is_coarse = codec == STREAMED[-1]
        slowdown = _WITHOUT_KERNELS if is_coarse else 1
        coding = 1.5 * hops * _ONE_PASS * len(like) * slowdown
        if gpu is not None:
            coding = gpu.coding * len(like)
            transfer += (gpu.delay + (gpu.copying if hops == 1 else gpu.averaging * slowdown)) * len(like)
        streams.append(Link(latency, transfer, coding, _STREAM_CALLS * (size - 1), is_coarse=is_coarse, block=block))
    return streams


async def gather_scalar(node: Node, training: Training, number: float) -> list[float]:
    """All-gather one number from each worker, and return them by rank."""
    return [row[0] for row in await _gather_rows(node, training, [number])]


async def _gather_rows(node: Node, training: Training, numbers: Sequence[float]) -> list[list[float]]:
    """All-gather a list of numbers from each worker, and return the lists by rank."""
    mine = torch.tensor(numbers, dtype=torch.float64, device=training.initial().device)
    if training.script is not None and hasattr(node, "_gather_numbers"):
        rows: list[list[float]] = node._gather_numbers(mine.cpu()).tolist()
        return rows
    if training.as_loop and node.size <= MAX_FULL_MESH:  # a ring would take one latency for each worker
        return [each.tolist() for (each,) in await _send_to_all(node, (mine,))]
    return [each.tolist() for (each,) in await node.all_gather((mine,))]


async def _send_to_all(node: Node, message: Message) -> list[Message]:
    """Send a message directly to all workers, and return theirs by rank."""
    messages = [message] * node.size
    at_once = _native_all_to_all(node)
    return await (all_to_all(node, messages) if at_once is None else at_once(messages, messages))


async def measure_speeds(
    node: Node, training: Training, parameters: Tensor, done: int, total: int, known: Sequence[float] = ()
) -> Timings:
    """Time a gradient on each worker and, if workers can read all data, a whole step on the fastest one alone.

    Args:
        parameters: this worker's parameters (d,).
        total: samples of a step, of all workers together.
        known: the rates that were measured before, by which slow machines get fewer samples.
    """
    shares = known if known and min(known) > 0 else [1.0] * node.size
    sizes = [max(each, training.smallest_batch) for each in split_by_speed(total, shares, training.smallest_batch)]

    async def time_gradient(sizes: list[int]) -> float:
        """Return the seconds that this worker needs for a gradient on its batch of `sizes[rank]` samples."""
        samples = training.divided_batch(node.rank, done, sizes, [0] * node.size)._replace(is_trial=True)
        began = node.now()
        await node.compute(training.gradient, parameters, samples, samples=samples.size)
        return node.now() - began

    taken = await time_gradient(sizes)
    if not known:  # the first gradient of a run also allocates memory and chooses kernels
        taken = await time_gradient(sizes)
    if taken < _QUICK:
        taken = min(taken, await time_gradient(sizes))
    seconds = await gather_scalar(node, training, taken)
    if min(seconds) <= 0:
        return Timings((0.0,) * node.size, 0.0)
    timings = Timings(tuple(size / each for size, each in zip(sizes, seconds, strict=True)), 0.0)
    if not training.any_data:
        return timings
    alone = 0.0
    if node.rank == timings.fastest:
        alone = await time_gradient([total if rank == node.rank else 0 for rank in range(node.size)])
    # A larger batch does not take longer per sample, except in its first use, which would flatter all other ways.
    return replace(timings, alone=min(max(await gather_scalar(node, training, alone)), total / max(timings.rates)))


async def measure_links(node: Node, training: Training, timings: Timings) -> Timings:
    """Measure all-reduce latency and bandwidth among the workers that train, and return the updated timings."""
    found = [0.0, 0.0]
    if node.rank in timings.members:
        group = node.among(timings.members)
        found = await _time_all_reduces(group, training)
    if timings.left_out:
        found = (await _gather_rows(node, training, found))[timings.members[0]]
    return timings.with_links(*found)


async def time_all_reduce(node: Node, training: Training, count: int) -> float:
    """Return this worker's seconds for an all-reduce of `count` elements."""
    began = node.now()
    await node.all_reduce(torch.zeros(count, device=training.initial().device))
    return node.now() - began


async def _time_all_reduces(node: Node, training: Training) -> list[float]:
    """Return the all-reduce latency in seconds, and the seconds per byte, measured with messages of growing size."""
    measure = partial(time_all_reduce, node, training)
    await measure(1)  # after which all workers begin at the same time
    most = len(training.initial())
    count = min(most, _ENTRIES)
    rows = await _gather_rows(node, training, [await measure(1), await measure(count)])
    latency, taken = map(max, zip(*rows, strict=True))
    while taken < latency + max(_NOTICEABLE, latency / 4) and count < most:
        count = min(8 * count, most)
        taken = max(await gather_scalar(node, training, await measure(count)))
    return [latency, max(0.0, taken - latency) / (4 * count)]


def find_slow_machines(timings: Timings, total: int, smallest: int) -> set[int]:
    """Return the ranks that need longer for the smallest batch than all workers need for a step."""
    return {rank for rank, rate in enumerate(timings.rates) if rate * total < smallest * sum(timings.rates)}


async def find_slow_links(node: Node, training: Training, timings: Timings) -> set[int]:
    """Return the ranks whose links are much slower than those of at least two others.

    Each worker times a message to a few others. A link is as fast as the fastest transfer in its slower direction.
    """
    like, size = training.initial(), node.size
    count = max(1, round(min(len(like), timings.rate * max(_NOTICEABLE, timings.latency / size) / 4)))
    probe, answer, seconds = (torch.zeros(count, device="cpu"),), (torch.zeros(1, device="cpu"),), list[float]()
    shifts = sorted({1, 2, size // 2, size - 1} - {0, size})
    for shift in shifts:
        target, source = (node.rank + shift) % size, (node.rank - shift) % size

        async def acknowledge(source: int = source) -> None:
            """Receive a probe message from the source rank, and send back a short answer."""
            await node.recv(source, probe, _PROBE)
            await node.send(source, answer, _PROBE + 1)

        taken = inf
        for _ in range(2):  # the first transfer opens the connection
            await node.all_reduce(like.new_zeros(1))
            began, answering = node.now(), node.background(acknowledge())
            sending = node.send(target, probe, _PROBE)
            await node.recv(target, answer, _PROBE + 1)
            taken = min(taken, node.now() - began)
            await sending
            await answering
        seconds.append(taken)
    rows = await _gather_rows(node, training, seconds)
    incoming = [min(rows[(rank - shift) % size][at] for at, shift in enumerate(shifts)) for rank in range(size)]
    times = [max(min(row), other) for row, other in zip(rows, incoming, strict=True)]
    ratio, limit = max((slow / max(fast, 1e-9), fast) for fast, slow in pairwise(sorted(times)[1:]))
    return {rank for rank, each in enumerate(times) if each > limit} if ratio >= _SLOWER_LINK else set()
