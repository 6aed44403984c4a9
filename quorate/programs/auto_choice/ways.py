"""The training strategies (`Way`) among which `auto` chooses, and the cost forecast by which it does so."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from math import ceil, inf
from typing import Any, Final, Self

import torch
from torch import Tensor

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.group_node import format_ranks
from quorate.core.layout import Layout
from quorate.core.trees import Tree, leaf
from quorate.exchange.codec_candidates import DENSE, build_candidate
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.collectives.backend import backend
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.planner import (
    IN_GROUP,
    Link,
    Workers,
    count_stale_steps,
    count_streamed_steps,
    plan_rounds,
)
from quorate.programs.scaling.rounds import Rounds

CHOICE: Final = "choice"
"""The key of the committed state that holds the current strategy."""
GIVEN = ""
"""A placeholder for a codec's or collective's name that means: use the recipe's own."""
PERIODS = (1, 4, 8, 16, 32)
LOW_RANK = ("power_sgd 16", "power_sgd 4", "power_sgd")
"""The codecs with a considerable compression error, from the smallest error to the largest."""
STREAMED = ("int2", "sparse_sign")
"""The usual and the coarse codec of `streaming_sgd`, which no other strategy has."""
SCATTERED = "reduce_scatter"
"""The collective that sums quantised gradients or streamed changes of more than two workers."""
_MORE_STEPS = dict.fromkeys((GIVEN, DENSE, "bf16", "int8"), 1.0) | {"int4": 1.03}
_MORE_STEPS |= dict(zip(LOW_RANK, (1.1, 1.15, 1.3), strict=True))
_LOCAL = 1.05  # more steps that local steps need with the shortest period
_NOTICEABLE = 1.25  # times the steps, from which on a run of a given length ends with a clearly worse model
_WORTH_LOSS = 3.0  # times as fast to the same loss, which a strategy must be to justify that
_LOW_RANK_ADAPTIVE = 1.4  # more steps that Adam needs with low-rank gradients, compared with SGD
# Checkpoints hold positions in these two tuples, so new names are appended.
_CODECS = (GIVEN, DENSE, "bf16", "int8", "power_sgd", "power_sgd 4", "power_sgd 16", "int4", *STREAMED)
_COLLECTIVES = (GIVEN, "backend", "direct", "halving_doubling", SCATTERED)
_SUMMED = (DENSE, "bf16", *LOW_RANK)  # codecs whose messages a collective sums
_CLEARLY = 0.95  # a way that loses more information must cost less than this times the best one so far
_CLEARLY_STREAMED = 0.88  # the same for streaming in place of exact steps, whose result does not rest on a forecast
_REASONS = (
    "",
    "a cautious start, until drift and compression error have been measured",
    "the period is limited, as the workers' data differ ({:.0%} of their drift is systematic)",
    "the period is limited, as local steps are unstable (squared gradient norms grow {:.1f} times)",
    "compression is limited, as stronger compression would hold back the gradients of about {:.0f} steps",
    "local steps or stronger compression would be faster, but by forecast end with a worse model",
    "the optimizer keeps its own copy of the weights, or lets them drift, which would undo the averages of local steps",
    "dividing the steps gains nothing: with the gradients, a step would take {:.1f} times as long as a whole one",
)
NO_REASON, CAUTION, DIFFERENT_DATA, UNSTABLE_STEPS, COMPRESSION_ERROR, FINAL_LOSS, OWN_WEIGHTS, NO_GAIN = range(
    len(_REASONS)
)


def step_overhead(codec: str = DENSE, period: int = 1, mixed: bool = False) -> float:
    """Return the expected factor of extra steps with this codec and period, compared with exact synchronous SGD.

    This is a guess from short runs of small models, which `quorate advise` replaces by training runs.

    Args:
        mixed: whether all workers draw from the same data, so that their models drift apart by noise alone.
    """
    return _MORE_STEPS[codec] * (1.0 if period == 1 else 1 + (0.015 if mixed else 0.02) * period)


@dataclass(frozen=True)
class Way:
    """A training strategy: which workers train, how often they synchronise, and with which codec and collective.

    Args:
        alone: the rank that trains alone; -1 if several workers train.
        period: steps between two synchronisations: with 1, workers average gradients, otherwise parameters. With a
            codec of `STREAMED`, it is the number of steps between two rounds of one fragment.
        codec: the name of the codec.
        collective: the name of the collective that sums its messages.
        until: the step after which the strategy is reconsidered.
        seconds: the forecast time of a step.
        gain: the forecast speed-up over the fastest machine alone; 0 if it is not known, as when steps lose progress.
        overlap: number of local steps taken while a parameter average is being exchanged.
        left_out: the ranks that wait while several others train.
        reason: why a faster strategy is not used, such as `DIFFERENT_DATA`.
        evidence: the measured value behind the reason.
        lookahead: that of `streaming_sgd`, as are `interval` and `adaptive_rate`.
        parts: those into which the workers divide a script's step; 0 if that has not been decided.
        bits: those of `quorate.exchange.coded`, if that takes the place of the codec and the collective; otherwise 0.
        keeps_gradients: whether each worker of a script makes one machine's whole steps, and sends nothing.
    """

    alone: int = -1
    period: int = 1
    codec: str = GIVEN
    collective: str = GIVEN
    until: int = 0
    seconds: float = 0.0
    gain: float = 0.0
    overlap: int = 0
    left_out: tuple[int, ...] = ()
    reason: int = NO_REASON
    evidence: float = 0.0
    lookahead: float = 0.0
    interval: int = 1
    adaptive_rate: bool = False
    parts: float = 0.0
    bits: int = 0
    keeps_gradients: bool = False

    @classmethod
    def from_rounds(cls, rounds: Rounds, size: int, is_coarse: bool = False) -> Self:
        """Return the strategy that streams between `size` workers; more than two scatter their changes."""
        return cls(
            period=rounds.cycle,
            codec=STREAMED[is_coarse],
            collective=SCATTERED if size > 2 else GIVEN,
            overlap=rounds.overlap,
            lookahead=rounds.lookahead,
            interval=rounds.interval,
            adaptive_rate=rounds.adaptive_rate,
        )

    def members(self, size: int) -> list[int]:
        """Return the ranks that train, in a run of `size` workers."""
        return [self.alone] if self.alone >= 0 else sorted(set(range(size)) - set(self.left_out))

    @property
    def uses_all(self) -> bool:
        """Whether no worker waits."""
        return self.alone < 0 and not self.left_out

    @property
    def uses_links(self) -> bool:
        """Whether all workers send, so that the time of their steps shows any change of a link."""
        return self.uses_all and not self.keeps_gradients

    @property
    def streams(self) -> bool:
        """Whether the program is `streaming_sgd`."""
        return self.codec in STREAMED or (self.period > 1 and self.codec == "int4")  # checkpoints may have the latter

    @property
    def is_synchronous(self) -> bool:
        """Whether the workers average their gradients, and so have equal parameters."""
        return self.period == 1 and not self.streams

    @property
    def rounds(self) -> Rounds:
        """The settings of `streaming_sgd`."""
        fragments = self.period // self.interval
        scatter = self.collective == SCATTERED
        return Rounds(fragments, self.interval, self.overlap, self.lookahead, scatter, self.adaptive_rate)

    @property
    def is_exact(self) -> bool:
        """Whether a step makes the progress of `synchronous_sgd` without compression."""
        return self.is_synchronous and self.codec not in LOW_RANK

    @property
    def drift_period(self) -> int:
        """The steps over which drift is summed; fewer than 4 would give a noisy verdict on local steps."""
        if not self.streams:
            return self.period
        steps = min(max(self.period, PERIODS[1]), PERIODS[-1])
        return ceil(steps / self.interval) * self.interval  # so that no check waits for a round

    def exchange(self, given: Exchange, layout: Layout) -> Exchange:
        """Return a copy of the given exchange with this strategy's codec and collective."""
        codec = build_candidate(self.codec) if self.codec else given.codec
        if self.streams:
            return replace(given, codec=codec).laid_out(layout)
        if self.collective == SCATTERED:
            scattered = registry.find("sparse_collective", SCATTERED)
            return replace(given, codec=codec, sparse_collective=scattered).laid_out(layout)
        collective = registry.find("collective", self.collective) if self.collective else given.collective
        return replace(given, codec=codec, collective=collective).laid_out(layout)

    def is_equivalent_to(self, other: Way) -> bool:
        """Return whether two strategies differ only in their forecasts and reasons."""
        names = (
            "alone",
            "period",
            "codec",
            "collective",
            "overlap",
            "left_out",
            "lookahead",
            "interval",
            "adaptive_rate",
            "bits",
            "keeps_gradients",
        )
        has_same_parts = max(1.0, self.parts) == max(1.0, other.parts)
        return has_same_parts and all(getattr(self, name) == getattr(other, name) for name in names)

    def should_report_after(self, other: Way) -> bool:
        """Return whether to tell the user about this strategy.

        The user is told if it differs from the previous one, or has a new reason.
        """
        return not self.is_equivalent_to(other) or self.reason not in (other.reason, NO_REASON, CAUTION)

    def has_same_exchange(self, other: Way) -> bool:
        """Return whether two strategies have the same codec and collective."""
        return (self.codec, self.collective) == (other.codec, other.collective)

    def state(self) -> Mapping[str, Tensor]:
        """Return the strategy and its forecast as tensors, to be committed."""
        parts = _CODECS.index(self.codec), _COLLECTIVES.index(self.collective)
        of_stream = [self.lookahead, self.interval, self.adaptive_rate]
        if self.is_on_time or self.bits:
            of_stream += [self.parts, self.bits, self.keeps_gradients]
        return {
            "way": torch.tensor(
                [self.alone, self.period, *parts, self.until, self.overlap, *self.left_out], device="cpu"
            ),
            "forecast": torch.tensor(
                [self.seconds, self.gain, self.reason, self.evidence, *of_stream], dtype=torch.float64, device="cpu"
            ),
        }

    @classmethod
    def from_state(cls, state: Tree) -> Self:
        """Restore a strategy from committed state, with defaults for values that earlier versions did not store."""
        alone, period, codec, collective, until, *rest = leaf(state, "way").tolist()
        forecast = [*leaf(state, "forecast").tolist(), *[0.0] * 8]
        seconds, gain, reason, evidence, ahead, interval, adapts, parts, bits, keeps = forecast[:10]
        names, overlap = (_CODECS[codec], _COLLECTIVES[collective]), rest[0] if rest else 0
        way = cls(alone, period, *names, until, seconds, gain, overlap, tuple(rest[1:]), int(reason), evidence, ahead)
        way = replace(way, interval=int(interval) or 1, adaptive_rate=bool(adapts))
        return replace(way, parts=parts, bits=int(bits), keeps_gradients=bool(keeps))

    @property
    def is_on_time(self) -> bool:
        """Whether each step is one machine's, and has all its gradients in time."""
        return self.is_synchronous and (self.parts > 1 or self.keeps_gradients)

    def describe_plan(self) -> dict[str, Any]:
        """Return the table of a fixed program that does the same in a script; {} if only `auto` can do that."""
        if self.keeps_gradients:
            return {}
        plan: dict[str, Any] = {"name": "synchronous_sgd"}
        if self.streams:
            plan = {"name": "streaming_sgd", **asdict(self.rounds)}
        elif not self.is_synchronous:
            plan = {"name": "local_sgd", "period": self.period, "overlap": self.overlap}
        if self.is_on_time:
            plan["divide"] = True
        if self.bits:
            plan["bits"] = self.bits
        if self.codec not in (GIVEN, DENSE):
            name, _, rank = self.codec.partition(" ")
            plan["codec"] = {"name": name, "rank": int(rank)} if rank else name
        if self.collective not in (GIVEN, "backend") and not self.streams:
            plan["sparse_collective" if self.collective == SCATTERED else "collective"] = self.collective
        return plan

    def __str__(self) -> str:
        """Describe the training strategy in words, with the reason for choosing it."""
        reason = f"; {_REASONS[self.reason].format(self.evidence)}" if self.reason else ""
        if self.alone >= 0:
            return f"rank {self.alone} trains alone, which is forecast to reach the same loss sooner{reason}"
        if self.keeps_gradients:
            return f"each worker makes whole steps alone{reason}"
        program = "synchronous_sgd" if self.period == 1 else f"local_sgd, every {self.period} steps"
        overlap = "with overlap" if self.overlap else ""
        if self.streams:
            program = self.rounds.describe()
            overlap = f"overlap {self.overlap}"
            if self.lookahead:
                overlap += f", lookahead {self.lookahead:g}"
            if self.adaptive_rate:
                overlap += ", adaptive rate"
        codec = "" if self.codec == DENSE else self.codec.replace(" ", " of rank ")
        if self.bits:
            codec = f"bits={self.bits}"
        collective = "" if self.collective == "backend" else self.collective
        if self.seconds and not reason:
            reason = ": the fastest way on these machines, by forecast"
        ranks = "ranks" if len(self.left_out) > 1 else "rank"
        without = f"without {ranks} {format_ranks(self.left_out)} (the others read all data)" if self.left_out else ""
        parts = f"steps in {self.parts:.3g} parts" if self.parts > 1 else ""
        return ", ".join(each for each in (program, parts, overlap, codec, collective, without) if each) + reason


def candidate_exchanges(given: Exchange, layout: Layout, size: int) -> list[Way]:
    """Return a strategy for each usable codec and collective, least lossy first; the recipe's own choices are kept.

    Args:
        size: number of workers.
    """
    found = []
    for codec in (DENSE, "bf16", "int8", "int4", *LOW_RANK) if isinstance(given.codec, Identity) else (GIVEN,):
        collectives: Sequence[str] = (GIVEN,)
        if given.collective is backend and codec in _SUMMED:
            collectives = _COLLECTIVES[1 : 3 if size == 2 else 4]
        elif codec in ("int8", "int4") and size > 2:
            collectives = (GIVEN, SCATTERED)
        for collective in collectives:
            way = Way(codec=codec, collective=collective)
            try:
                way.exchange(given, layout)
            except RecipeError:  # the aggregator or the type of the parameters excludes it
                continue
            found.append(way)
    return found


@dataclass(frozen=True)
class Options:
    """The candidate strategies and compute times from which `auto` picks the cheapest strategy.

    Args:
        ways: the result of `candidate_exchanges`.
        alone: seconds of a step that the fastest worker computes alone; 0 if they are not known.
        travelling: the seconds of each strategy's exchange that can overlap with computation; () without overlap.
        mixed: whether all workers draw from the same data.
        streams: the times of `streaming_sgd` with each codec; () if it can't be used.
        longest_cycle: the longest period of `streaming_sgd`, if it may exceed that of other local steps.
        keeps_loss: whether a strategy that needs clearly more steps must be far faster, as the steps are fixed.
        must_stream: whether the link is busy with another stream, behind which any other exchange would wait.
    """

    ways: Sequence[Way]
    workers: Workers
    alone: float
    travelling: Sequence[float] = ()
    mixed: bool = False
    streams: Sequence[Link] = ()
    longest_cycle: float = 0.0
    keeps_loss: bool = True
    must_stream: bool = False

    def count_steps(self, way: Way) -> float:
        """Return the forecast steps that a strategy needs to make the progress of one synchronous step."""
        if way.streams:
            return _LOCAL * count_streamed_steps(way.rounds, way.codec == STREAMED[-1], self.workers, IN_GROUP)
        steps = step_overhead(way.codec, way.period + way.overlap, self.mixed)
        if way.period > 1:
            age = way.period / 2 + way.overlap
            steps = max(steps * _LOCAL, count_stale_steps(age, self.workers))
        if way.codec in LOW_RANK and self.workers.is_adaptive:
            steps *= _LOW_RANK_ADAPTIVE
        return steps

    def cost(self, way: Way) -> float:
        """Return the forecast seconds that a strategy needs to make the progress of one synchronous step."""
        return way.seconds * self.count_steps(way)

    def best(self, exchanging: Sequence[float], longest: int, compression: int) -> Way:
        """Return the multi-worker strategy that needs the least time for the same progress.

        The user has fixed the number of steps. So a strategy that needs many more must be far ahead of exact steps.

        Args:
            exchanging: seconds of an exchange, for each of `ways`; infinite for those that are ruled out.
            longest: the longest period that is allowed.
            compression: how many of the codecs of `LOW_RANK` are allowed.
        """
        allowed = list(self._allowed_strategies(exchanging, longest, compression))
        chosen = self._find_cheapest(allowed)
        streamed = self.best_stream(max(longest, self.longest_cycle))
        if streamed is not None and self.must_stream:
            return streamed
        margin = _CLEARLY_STREAMED if chosen.is_exact else 1.0
        if streamed is not None and self.cost(streamed) < margin * self.cost(chosen):
            chosen = streamed
        if self.keeps_loss and self.count_steps(chosen) > _NOTICEABLE:
            exact = self._find_cheapest([each for each in allowed if each.is_exact])
            if self.cost(exact) < _WORTH_LOSS * self.cost(chosen) and self._beats_one_machine(exact):
                chosen = replace(exact, reason=FINAL_LOSS)
        if chosen.is_exact and 0 < self.cost(chosen) < inf:
            return replace(chosen, gain=self.alone / self.cost(chosen))
        return chosen

    def _beats_one_machine(self, way: Way) -> bool:
        """Return whether a strategy is forecast to be at least twice as fast as one machine."""
        return 2 * self.cost(way) < (self.alone or self.workers.size * self.workers.step_seconds)

    def _find_cheapest(self, ways: Sequence[Way]) -> Way:
        """Return the cheapest of the strategies; an earlier one wins if it is nearly as cheap."""
        chosen = replace(self.ways[0], seconds=inf)
        for way in ways:
            if self.cost(way) < _CLEARLY * self.cost(chosen):
                chosen = way
        return chosen

    def best_stream(self, longest: float) -> Way | None:
        """Return the cheapest way to stream with a period of at most `longest` steps, if there is one."""
        if longest < PERIODS[1]:  # on such data, even the freshest local steps do harm
            return None
        if not self.workers.step_seconds:
            return None
        best = plan_rounds(self.streams, self.workers, IN_GROUP._replace(longest_cycle=longest))
        if best is None:
            return None
        way = Way.from_rounds(best.rounds, self.workers.size, best.link.is_coarse)
        return replace(way, seconds=best.seconds)

    def _allowed_strategies(self, exchanging: Sequence[float], longest: int, compression: int) -> Iterator[Way]:
        """Yield each allowed combination of exchange, period and overlap, with its forecast step time."""
        computing = self.workers.step_seconds
        for number, (way, exchange) in enumerate(zip(self.ways, exchanging, strict=True)):
            if way.codec in LOW_RANK[compression:]:
                continue
            # The errors of local steps and of strong compression would add up, so they are not combined.
            is_for_gradients = way.codec in ("int4", *LOW_RANK) or way.collective == SCATTERED
            for period in (each for each in PERIODS if each <= (1 if is_for_gradients else longest)):
                yield replace(way, period=period, seconds=computing + exchange / period)
                if self.travelling and computing and period > 1 and exchange < inf:
                    hidden = min(exchange, self.travelling[number])
                    seconds = max(computing + (exchange - hidden) / period, exchange / period)
                    overlap = min(period, ceil(exchange / computing) + 1)
                    yield replace(way, period=period, seconds=seconds, overlap=overlap)
