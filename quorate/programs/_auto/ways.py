"""The training strategies (`Way`) among which `auto` chooses, and the cost forecast by which it does so."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, inf
from typing import Final, Self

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

CHOICE: Final = "choice"
"""The key of the committed state that holds the current strategy."""
GIVEN = ""
"""A placeholder for a codec's or collective's name that means: use the recipe's own."""
PERIODS = (1, 4, 8, 16, 32)
LOW_RANK = ("power_sgd 16", "power_sgd 4", "power_sgd")
"""The codecs with a considerable compression error, from the smallest error to the largest."""
_MORE_STEPS = {GIVEN: 1.0, DENSE: 1.0, "bf16": 1.0, "int8": 1.0} | dict(zip(LOW_RANK, (1.1, 1.15, 1.3), strict=True))
# Checkpoints hold positions in these two tuples, so new names are appended.
_CODECS = (GIVEN, DENSE, "bf16", "int8", "power_sgd", "power_sgd 4", "power_sgd 16")
_COLLECTIVES = (GIVEN, "backend", "direct", "halving_doubling")
_SUMMED = (DENSE, "bf16", *LOW_RANK)  # codecs whose messages a collective sums
_CLEARLY = 0.95  # a way that loses more information must cost less than this times the best one so far
_REASONS = (
    "",
    "a cautious start, until drift and compression error have been measured",
    "the period is limited, as the workers' data differ ({:.0%} of their drift is systematic)",
    "the period is limited, as local steps are unstable (squared gradient norms grow {:.1f} times)",
    "compression is limited, as stronger compression would hold back the gradients of about {:.0f} steps",
)
NO_REASON, CAUTION, DIFFERENT_DATA, UNSTABLE_STEPS, COMPRESSION_ERROR = range(len(_REASONS))


def step_overhead(codec: str = DENSE, period: int = 1, mixed: bool = False) -> float:
    """Return the expected factor of extra steps with this codec and period, compared with exact synchronous SGD.

    This is a guess, which `quorate advise` replaces by training runs.

    Args:
        mixed: whether all workers draw from the same data, so that their models hardly drift apart.
    """
    return _MORE_STEPS[codec] * (1.0 if period == 1 else 1 + (0.005 if mixed else 0.02) * period)


@dataclass(frozen=True)
class Way:
    """A training strategy: which workers train, how often they synchronise, and with which codec and collective.

    Args:
        alone: the rank that trains alone; -1 if several workers train.
        period: steps between two synchronisations: with 1, workers average gradients, otherwise parameters.
        codec: the name of the codec.
        collective: the name of the collective that sums its messages.
        until: the step after which the strategy is reconsidered.
        seconds: the forecast time of a step.
        gain: the forecast speed-up over the fastest machine alone; 0 if it is not known.
        overlap: number of local steps taken while a parameter average is being exchanged.
        left_out: the ranks that wait while several others train.
        reason: why a faster strategy is not used, such as `DIFFERENT_DATA`.
        evidence: the measured value behind the reason.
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

    def members(self, size: int) -> list[int]:
        """Return the ranks that train, in a run of `size` workers."""
        return [self.alone] if self.alone >= 0 else sorted(set(range(size)) - set(self.left_out))

    @property
    def uses_all(self) -> bool:
        """Whether no worker waits."""
        return self.alone < 0 and not self.left_out

    def exchange(self, given: Exchange, layout: Layout) -> Exchange:
        """Return a copy of the given exchange with this strategy's codec and collective."""
        codec = build_candidate(self.codec) if self.codec else given.codec
        collective = registry.find("collective", self.collective) if self.collective else given.collective
        return replace(given, codec=codec, collective=collective).laid_out(layout)

    def is_equivalent_to(self, other: Way) -> bool:
        """Return whether two strategies differ only in their forecasts and reasons."""
        names = ("alone", "period", "codec", "collective", "overlap", "left_out")
        return all(getattr(self, name) == getattr(other, name) for name in names)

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
        return {
            "way": torch.tensor([self.alone, self.period, *parts, self.until, self.overlap, *self.left_out]),
            "forecast": torch.tensor([self.seconds, self.gain, self.reason, self.evidence], dtype=torch.float64),
        }

    @classmethod
    def from_state(cls, state: Tree) -> Self:
        """Restore a strategy from committed state, with defaults for values that earlier versions did not store."""
        alone, period, codec, collective, until, *rest = leaf(state, "way").tolist()
        seconds, gain, reason, evidence = [*leaf(state, "forecast").tolist(), NO_REASON, 0.0][:4]
        names, overlap = (_CODECS[codec], _COLLECTIVES[collective]), rest[0] if rest else 0
        return cls(alone, period, *names, until, seconds, gain, overlap, tuple(rest[1:]), int(reason), evidence)

    def __str__(self) -> str:
        """Describe the training strategy in words, with its speed-up and the reason for choosing it."""
        reason = f"; {_REASONS[self.reason].format(self.evidence)}" if self.reason else ""
        if self.alone >= 0:
            return f"rank {self.alone} trains alone, which is faster than together{reason}"
        program = "synchronous_sgd" if self.period == 1 else f"local_sgd, every {self.period} steps"
        codec = "" if self.codec == DENSE else self.codec.replace(" ", " of rank ")
        collective = "" if self.collective == "backend" else self.collective
        gain = f": {self.gain:.2f} times as fast as the fastest machine alone" if self.gain else ""
        if self.seconds and not gain and not reason:
            gain = ": the fastest way on these machines, by forecast"
        overlap = "with overlap" if self.overlap else ""
        ranks = "ranks" if len(self.left_out) > 1 else "rank"
        without = f"without {ranks} {format_ranks(self.left_out)} (the others read all data)" if self.left_out else ""
        return ", ".join(each for each in (program, overlap, codec, collective, without) if each) + gain + reason


def candidate_exchanges(given: Exchange, layout: Layout, size: int) -> list[Way]:
    """Return a strategy for each usable codec and collective, least lossy first; the recipe's own choices are kept.

    Args:
        size: number of workers.
    """
    found = []
    for codec in (DENSE, "bf16", "int8", *LOW_RANK) if isinstance(given.codec, Identity) else (GIVEN,):
        chooses = given.collective is backend and codec in _SUMMED
        for collective in _COLLECTIVES[1 : 3 if size == 2 else 4] if chooses else (GIVEN,):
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
        computing: seconds of a step whose samples the workers share.
        alone: seconds of a step that the fastest worker computes alone; 0 if they are not known.
        travelling: the seconds of each strategy's exchange that can overlap with computation; () without overlap.
        mixed: whether all workers draw from the same data.
    """

    ways: Sequence[Way]
    computing: float
    alone: float
    travelling: Sequence[float] = ()
    mixed: bool = False

    def cost(self, way: Way) -> float:
        """Return the forecast seconds that a strategy needs to make the progress of one synchronous step."""
        return way.seconds * step_overhead(way.codec, way.period + way.overlap, self.mixed)

    def best(self, exchanging: Sequence[float], longest: int, compression: int) -> Way:
        """Return the multi-worker strategy that needs the least time for the same progress.

        Args:
            exchanging: seconds of an exchange, for each of `ways`; infinite for those that are ruled out.
            longest: the longest period that is allowed.
            compression: how many of the codecs of `LOW_RANK` are allowed.
        """
        chosen, least = replace(self.ways[0], seconds=inf), inf
        for way in self._allowed_strategies(exchanging, longest, compression):
            if (cost := self.cost(way)) < _CLEARLY * least:
                chosen, least = replace(way, gain=self.alone / cost if cost else 0.0), cost
        return chosen

    def _allowed_strategies(self, exchanging: Sequence[float], longest: int, compression: int) -> Iterator[Way]:
        """Yield each allowed combination of exchange, period and overlap, with its forecast step time."""
        for number, (way, exchange) in enumerate(zip(self.ways, exchanging, strict=True)):
            if way.codec in LOW_RANK[compression:]:
                continue
            # The errors of local steps and of low-rank compression would add up, so they are not combined.
            for period in (each for each in PERIODS if each <= (1 if way.codec in LOW_RANK else longest)):
                yield replace(way, period=period, seconds=self.computing + exchange / period)
                if self.travelling and self.computing and period > 1 and exchange < inf:
                    hidden = min(exchange, self.travelling[number])
                    seconds = max(self.computing + (exchange - hidden) / period, exchange / period)
                    overlap = min(period, ceil(exchange / self.computing) + 1)
                    yield replace(way, period=period, seconds=seconds, overlap=overlap)
