"""Simulates a process group with `split_work` and `auto` in one process, with the workers' models as rows of a tensor.

The plan, the rates, the clock and the codecs are Quorate's own. The rounds are written out here, and their time is the
planner's forecast, which counts no packet headers. The first timed steps and the last exchange count, but the checks
and the start of the processes don't.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from math import ceil
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support.ordinary_script import Loss
from benchmarks.support.ordinary_workloads import Workload
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.codecs._properties import get_fidelity, get_independent_block
from quorate.exchange.encoding import _cpu_kernels
from quorate.exchange.exchange import Exchange
from quorate.loops.script._boost import Boost, RateFactors
from quorate.loops.script._clock import Clock, find_gain
from quorate.programs._auto.choice import _TIMED
from quorate.programs._auto.timings import _STREAM_CALLS
from quorate.programs._auto.ways import STREAMED
from quorate.programs._local_steps.planner import IN_GROUP, Link, Workers
from quorate.programs._local_steps.roster import Machine, Roster, plan_roster
from quorate.programs._local_steps.step_lengths import Effort, Measured, RateControl
from quorate.programs._local_steps.worker import divide
from quorate.training._optimizer_trial import Behaviour
from quorate.training._rate_tolerance import find_tolerance

LATENCY = 0.02
"""Of a round trip; all times are in steps of the fastest machine."""
_AT = StepContext(0, 0, 1, Rand(0))
_FINAL = "int4"
_SAMPLED = 4096


class Outcome(NamedTuple):
    """A simulated run."""

    metric: float
    speed_up: float
    steps: int
    plan: str


def _count_bits(codec: str) -> float:
    like = torch.empty(1 << 20, device="meta")
    return 8 * Exchange(build_candidate(codec)).message_bytes(like) / len(like)


def plan(work: Workload, machines: Sequence[Machine], bits: float) -> Roster:
    """Return the roster, given the budget of a link whose slowdown is 1."""
    size = len(machines)
    entries = sum(each.numel() for each in work.model.parameters())
    links = []
    for codec in STREAMED:
        transfer = 2 * (size - 1) / size * _count_bits(codec) / bits
        block = transfer * size * get_independent_block(build_candidate(codec)) / entries
        calls = _STREAM_CALLS * (size - 1)
        links.append(Link(LATENCY, transfer, 0.0, calls, is_coarse=codec == STREAMED[-1], block=block * (size > 2)))
    has_momentum = isinstance(work.optimizer, torch.optim.SGD)
    lookahead = find_tolerance(work.optimizer).lookahead
    workers = Workers(size, 1.0, not has_momentum, has_momentum, True, lookahead, has_clock=True)
    return plan_roster(machines, links, workers, IN_GROUP)


class _Codec:
    def __init__(self, name: str) -> None:
        built = build_candidate(name)
        self.codec = getattr(built, "codec", built)  # streaming needs no error feedback

    def round(self, values: Tensor) -> Tensor:
        """Return vectors (..., n) as a receiver decodes them."""
        length = values.shape[-1]
        padded = functional.pad(values, (0, -length % get_independent_block(self.codec)))
        head, side, _ = self.codec.encode(padded.view(-1), {}, _AT)
        return self.codec.decode(head, side, padded.view(-1), _AT).view(padded.shape)[..., :length]


class _Stack:
    """Workers that step together, with their parameters (n, d)."""

    def __init__(self, work: Workload, average: Tensor, size: int) -> None:
        self._work = work
        self._loss = Loss(work)
        self._shapes = {name: each.shape for name, each in self._loss.named_parameters()}
        self.local = average.repeat(size, 1)
        self.local.grad = torch.zeros_like(self.local)
        kept = ("betas", "momentum", "weight_decay")
        settings = {name: each for name, each in work.optimizer.defaults.items() if name in kept}
        self._optimizer = type(work.optimizer)([self.local], 1.0, fused=True, **settings)
        self._boost = Boost(self._optimizer, Behaviour())

    def step(self, batches: Iterator[Tensor], factors: RateFactors) -> None:
        size = len(self.local)
        parts = self.local.split([each.numel() for each in self._shapes.values()], 1)
        leaves = [
            each.view(size, *shape).requires_grad_() for each, shape in zip(parts, self._shapes.values(), strict=True)
        ]
        rows = torch.stack([next(batches) for _ in range(size)])
        losses = torch.vmap(self._compute_loss, randomness="different")(leaves, rows)
        torch.cat([each.flatten(1) for each in torch.autograd.grad(losses.sum(), leaves)], 1, out=self.local.grad)
        if self._work.clip:
            self.local.grad /= (self.local.grad.norm(dim=1, keepdim=True) / self._work.clip).clamp(min=1)
        with self._boost.apply(factors):
            self._optimizer.step()

    def _compute_loss(self, parameters: list[Tensor], rows: Tensor) -> Tensor:
        return torch.func.functional_call(self._loss, dict(zip(self._shapes, parameters, strict=True)), (rows,))


class _Followers(_Stack):
    """Those of one speed. They read the trail's fragments between their steps."""

    def __init__(self, work: Workload, average: Tensor, size: int, effort: Effort) -> None:
        super().__init__(work, average, size)
        self.effort = effort
        self.busy_until = 0.0
        self.arrived: list[tuple[slice, Tensor]] = []
        self._trail = average.clone()
        self._unanswered = torch.zeros_like(self.local)

    def answer(self, codec: _Codec) -> Iterator[tuple[slice, Tensor]]:
        for place, change in self.arrived:
            self._trail[place] += change
            self.local[:, place] += change - self._unanswered[:, place]
            sent = codec.round(self.local[:, place] - self._trail[place])
            self._unanswered[:, place] = sent
            yield place, sent
        self.arrived = []


def _measure(changes: Tensor) -> Measured:
    rows = changes[:, :: changes.shape[1] // _SAMPLED | 1]
    agreement = float(functional.normalize(rows).mean(0).square().sum())
    return Measured(agreement, float(rows.norm(dim=1).median()) ** 2, len(rows))


class _Group:
    """The state of all workers."""

    def __init__(self, work: Workload, roster: Roster) -> None:
        self._roster = roster
        self._rounds = rounds = roster.forecast.rounds
        self._codec = _Codec(STREAMED[roster.forecast.link.is_coarse])
        self.average = nn.utils.parameters_to_vector(work.model.parameters()).detach()
        self._residual = torch.zeros_like(self.average)
        self._trail = self.average.clone()
        self._places = divide(0, len(self.average), rounds.fragments)
        self._leaders = _Stack(work, self.average, len(roster.leaders))
        efforts = list(roster.followers.values())
        self._followers = [_Followers(work, self.average, efforts.count(each), each) for each in dict.fromkeys(efforts)]
        self._uploads: deque[tuple[int, slice, Tensor, float]] = deque()
        self._last_sent = torch.zeros_like(self.average)
        self._pair_agreement = 1.0
        self.control = RateControl()
        self.control.efforts = roster.list_efforts()
        self.control.fidelity = get_fidelity(self._codec.codec)
        self.control.set_rounds(rounds.fragments, rounds.interval, rounds.overlap, rounds.lookahead)

    def step(self, number: int, batches: Iterator[Tensor], factors: RateFactors) -> None:
        round_number, within = divmod(number, self._rounds.interval)
        fragment = round_number % self._rounds.fragments
        place = self._places[fragment]
        if not within:
            self._sent = self._codec.round(self._leaders.local[:, place] - self.average[place])
            if len(self._roster.followers) == 1:
                self._last_sent[place] = self._sent[0]
            self._take_uploads(round_number)
            self._residual[place] += self._sent.sum(0) / (self.control.worth * self.control.stretch)
        self._leaders.step(batches, factors)
        for each in self._followers:
            if each.busy_until <= number:
                for part, sent in each.answer(self._codec):
                    self._uploads.append((round_number + self._roster.spacing, part, sent, each.effort.lag))
                each.step(batches, factors)
                each.busy_until += 1 / each.effort.speed
        if within == self._rounds.interval - 1:
            self._merge(place)
            measured = _measure(self._sent)
            if len(self._sent) == 1:
                measured = measured._replace(agreement=self._pair_agreement, workers=2)
            self.control.add_round(fragment, measured, factors.rates[0])
            if self._followers:
                self._advance_trail(round_number)

    def _take_uploads(self, round_number: int) -> None:
        control = self.control
        while self._uploads and self._uploads[0][0] <= round_number:
            _, place, sent, lag = self._uploads.popleft()
            self._residual[place] += sent.sum(0) * (control.trust(lag) / control.worth / control.stretch)
            for change in sent if len(self._sent) == 1 else ():
                cosine = float(functional.cosine_similarity(change, self._last_sent[place], 0))
                self._pair_agreement = (1 + abs(cosine)) / 2
                if len(self._roster.followers) > 1:
                    self._last_sent[place] = change

    def _merge(self, place: slice) -> None:
        is_gathered = len(self.control.efforts) == 2 and not self._followers
        mean = self._residual[place].clone() if is_gathered else self._codec.round(self._residual[place])
        self._residual[place] -= mean
        self.average[place] += mean
        self._leaders.local[:, place] += mean - self._sent

    def _advance_trail(self, round_number: int) -> None:
        turn, piece = divmod(round_number, self._roster.spacing)
        place = self._places[turn % len(self._places)]
        if not piece:
            self._leaving = self._codec.round(self.average[place] - self._trail[place])
            self._trail[place] += self._leaving
        if piece == self._roster.spacing - 1:
            for each in self._followers:
                each.arrived.append((place, self._leaving))

    def finish(self, is_in_round: bool, round_number: int) -> Tensor:
        if is_in_round:
            self._merge(self._places[round_number % len(self._places)])
        final = _Codec(_FINAL)
        changes = final.round(self._leaders.local - self.average).sum(0) / (self.control.worth * self.control.stretch)
        self.average += final.round(self._residual + changes)
        return self._trail + final.round(self.average - self._trail) if self._followers else self.average


def _draw_batches(work: Workload) -> Iterator[Tensor]:
    while True:
        yield from torch.randperm(work.rows)[: work.rows // work.batch * work.batch].split(work.batch)


def _count_time(steps: int, roster: Roster, machines: Sequence[Machine], bits: float) -> float:
    forecast = roster.forecast
    fragments = forecast.rounds.fragments
    larger = _count_bits(_FINAL) / _count_bits(STREAMED[forecast.link.is_coarse])
    time = steps * forecast.seconds + (1 + larger * fragments) * forecast.link.find_delay(fragments)
    if roster.followers:
        # All wait for the slowest in the first steps, and for its last two.
        time += (_TIMED + 1.5) * max(0.0, max(each.step_seconds for each in machines) - forecast.seconds)
        copies = ceil(len(roster.followers) / len(roster.leaders))
        slowdown = max(each.slowdown * (copies if rank in roster.leaders else 1) for rank, each in enumerate(machines))
        time += _count_bits(_FINAL) / bits * slowdown
    return time


def simulate(kind: type[Workload], machines: Sequence[Machine], bits: float, seed: int, share: float = 1.0) -> Outcome:
    """Train a workload, or a share of its steps."""
    _cpu_kernels.load()
    torch.set_flush_denormal(True)
    torch.manual_seed(seed)
    work = kind()
    length = work.epochs * ceil(work.rows // work.batch * share)
    (find_factor,) = work.make_schedule(work.optimizer, length).lr_lambdas
    roster = plan(work, machines, bits)
    group = _Group(work, roster)
    batches = _draw_batches(work)
    clock = Clock()
    clock.is_running = True
    while clock.time < length:
        boost = group.control.boost
        clock.set_gain(0, find_gain(boost, group.control.worth))
        factors = RateFactors(boost, group.control.stretch, [work.optimizer.defaults["lr"] * find_factor(clock.time)])
        group.step(clock.made, batches, factors.follow_clock(clock))
        clock.count_step()
        clock.skip(clock.count_skippable(), 1.0)
    rounds = roster.forecast.rounds
    round_number, within = divmod(clock.made, rounds.interval)
    nn.utils.vector_to_parameters(group.finish(bool(within), round_number), work.model.parameters())
    with torch.no_grad():
        metric = float(work.metric())
    text = f"{rounds.describe()}, {STREAMED[roster.forecast.link.is_coarse]}, {len(roster.leaders)} leaders"
    return Outcome(metric, length / _count_time(clock.made, roster, machines, bits), clock.made, text)
