"""How `adaptive` chooses a codec: the least lossy one whose messages add little to the computation time.

The time of each candidate is predicted from the link, the bytes of its messages, and the time of encoding and decoding.
The choice depends only on these numbers, and comes with its reason.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Literal

from quorate.core import units
from quorate.core.errors import RunError
from quorate.core.node import MAX_FULL_MESH

Way = Literal["backend", "direct", "gather"]
"""How messages are aggregated: by the engine's all-reduce, summed after one hop, or gathered and decoded."""


@dataclass(frozen=True)
class LinkModel:
    """A cost model for messages between workers, which assumes that every link is as slow as the slowest.

    Args:
        size: n, the number of workers.
        rate: bytes per second that a worker can send, and receive at the same time.
        all_reduce: seconds of the engine's all-reduce of a few bytes.
        all_gather: seconds of an all-gather of a few bytes over point-to-point connections: about the latency one way;
            inf if there are no such connections.
    """

    size: int
    rate: float
    all_reduce: float
    all_gather: float

    @classmethod
    def from_description(
        cls, size: int, latency: float, rate: float, transport: Literal["ideal", "gloo"] = "ideal"
    ) -> LinkModel:
        """Build the link model from a cluster's stated latency and bandwidth, instead of from measurements.

        Args:
            latency: seconds one way between two workers.
            rate: bytes per second.
            transport: "ideal": a ring has 2 (n - 1) hops of one latency; "gloo": the receiver first requests each
                message, and our own messages take half a millisecond of the worker's time, as measured.
        """
        hops = 2 * (size - 1)
        if transport == "ideal" or size == 1:
            return cls(size, rate, hops * latency, latency if size > 1 else 0.0)
        return cls(size, rate, (2 * hops + 1) * latency, latency + 0.5e-3)

    def predict_all_reduce(self, bytes: float) -> tuple[float, Way]:
        """Return the seconds of an all-reduce of `bytes` bytes, and the faster algorithm, "direct" or "backend"."""
        ring = self.all_reduce + self.busy_seconds(bytes, "backend")
        direct = self.all_gather + self.busy_seconds(bytes, "direct")
        return (direct, "direct") if direct < ring else (ring, "backend")

    def predict_all_gather(self, bytes: float, equal_length: bool = False) -> float:
        """Return the seconds of an all-gather in which each worker's message has `bytes` bytes.

        Args:
            equal_length: whether all workers' messages have the same length; with many workers, such messages travel in
                a ring, with half the hops of an all-reduce.
        """
        in_ring = equal_length and self.size > MAX_FULL_MESH
        return (self.all_reduce / 2 if in_ring else self.all_gather) + self.busy_seconds(bytes, "gather")

    def busy_seconds(self, bytes: float, way: Way) -> float:
        """Return the seconds for which a collective of `bytes` bytes keeps a worker's link busy, without latency."""
        times = 2 * (self.size - 1) / self.size if way == "backend" else self.size - 1
        return times * bytes / self.rate


@dataclass(frozen=True)
class CodecCost:
    """The cost of sending one update with a candidate codec.

    Args:
        sizes: bytes that a worker sends in each collective, one after the other.
        encode: seconds to encode the update.
        decode: seconds to decode the messages of all workers.
        summed: whether messages are summed by an all-reduce.
        equal_length: whether all workers' messages have the same length.
    """

    sizes: tuple[float, ...]
    encode: float
    decode: float
    summed: bool
    equal_length: bool = False

    @property
    def bytes(self) -> float:
        """The bytes that a worker sends for one update."""
        return sum(self.sizes)

    def travel(self, link: LinkModel) -> tuple[float, Way]:
        """Predict the network time of all collectives, without coding.

        The best algorithm for the largest collective is also returned.
        """
        if link.size == 1:
            return 0.0, "backend" if self.summed else "gather"
        if not self.summed:
            return sum(link.predict_all_gather(size, self.equal_length) for size in self.sizes), "gather"
        way = link.predict_all_reduce(max(self.sizes))[1]
        start = link.all_reduce if way == "backend" else link.all_gather
        return sum(start + link.busy_seconds(size, way) for size in self.sizes), way


@dataclass(frozen=True)
class Row:
    """The predicted cost of one candidate codec, as a row of the printed table.

    Args:
        bytes: the size of a worker's messages; 0 if the candidate can't be used.
        coding: seconds of encoding and decoding.
        seconds: the duration of the whole exchange, coding included; inf if the candidate can't be used.
        verdict: the reason why the candidate was or was not chosen.
    """

    name: str
    way: Way
    bytes: float
    coding: float
    seconds: float
    verdict: str


@dataclass(frozen=True)
class Choice:
    """The chosen candidate, and the reason.

    Args:
        name: the candidate's name, as in the list of candidates.
        because: the reason, a sentence.
        rows: all candidates, in their order.
    """

    name: str
    way: Way
    because: str
    rows: tuple[Row, ...] = ()

    def facts(self) -> dict[str, Any]:
        """Serialize the choice as the JSON value that is stored in the run folder."""
        rows = [[row.name, row.way, row.bytes, row.coding, str(row.seconds), row.verdict] for row in self.rows]
        return {"name": self.name, "way": self.way, "because": self.because, "rows": rows}

    @classmethod
    def from_facts(cls, facts: Mapping[str, Any]) -> Choice:
        """Restore a choice from the JSON value that `facts` returns.

        Raises:
            RunError: if the value is malformed.
        """
        try:
            rows = tuple(
                Row(name, way, bytes, coding, float(seconds), verdict)
                for name, way, bytes, coding, seconds, verdict in facts["rows"]
            )
            return cls(facts["name"], facts["way"], facts["because"], rows)
        except (LookupError, TypeError, ValueError) as error:
            raise RunError(f"the run's folder does not name the chosen codec: {error}") from error

    def cells(self) -> list[tuple[str, ...]]:
        """Return the rows of the printed table, below `HEADINGS`."""
        shown: list[tuple[str, ...]] = []
        for row in self.rows:
            numbers = (units.size(row.bytes), units.seconds(row.coding), units.seconds(row.seconds), row.way)
            shown.append((row.name, *(numbers if row.seconds < inf else (units.NOTHING,) * 4), row.verdict))
        return shown

    def __str__(self) -> str:
        """Format the chosen codec and the reason, followed by a table of the candidates."""
        cells = [HEADINGS, *self.cells()]
        widths = [max(len(line[column]) for line in cells) for column in range(len(HEADINGS))]
        lines = ["  ".join(text.ljust(width) for text, width in zip(each, widths, strict=True)) for each in cells]
        return "\n".join([f"adaptive: {self.name}, because {self.because}", *(f"  {line}".rstrip() for line in lines)])


HEADINGS = ("candidate", "message", "coding", "exchange", "by", "result")


def choose(
    candidates: Mapping[str, CodecCost | str], link: LinkModel, compute: float, fraction: float = 0.05
) -> Choice:
    """Choose the least lossy codec that is fast enough, relative to the computation or to the fastest candidate.

    A candidate is fast enough if its exchange takes at most `fraction` of the computation, or if a step with it is at
    most `fraction` longer than with the fastest one. So more computation never makes the choice lossier, and neither
    does a faster link where the exchange takes no more than its fraction.

    Args:
        candidates: each candidate's cost, or the reason why it can't be used, ordered from least to most lossy.
        compute: seconds that a worker computes between two exchanges, while nothing is sent.
        fraction: the tolerated overhead, as a fraction of the computation or of a step.

    Raises:
        RunError: if no candidate can be used.
    """
    travels = {name: cost.travel(link) for name, cost in candidates.items() if isinstance(cost, CodecCost)}
    seconds = {name: _coding_seconds(candidates[name]) + travels[name][0] for name in travels}
    fastest = min(seconds.values(), default=inf)
    if fastest == inf:
        why = "; ".join(f"{name}: {cost}" for name, cost in candidates.items())
        raise RunError(f"`adaptive` has no candidate that can be used ({why})", "name others in `candidates`")
    allowed = fraction * compute + (1 + fraction) * fastest
    name = next(each for each, taken in seconds.items() if taken <= allowed)
    names = list(candidates)
    rows = []
    for place, each in enumerate(names):
        cost = candidates[each]
        if not isinstance(cost, CodecCost) or seconds[each] == inf:
            rows.append(Row(each, "gather", 0.0, 0.0, inf, f"can't be used: {_why_not(cost)}"))
            continue
        verdict = "chosen" if each == name else "lossier than needed"
        if place < names.index(name):
            verdict = f"a step takes {(compute + seconds[each]) / (compute + fastest):.3g} times the fastest's time"
        rows.append(Row(each, travels[each][1], cost.bytes, _coding_seconds(cost), seconds[each], verdict))
    because = _explain_choice(names.index(name) == 0, link, seconds[name], compute, fraction)
    return Choice(name, travels[name][1], because, tuple(rows))


def _coding_seconds(cost: CodecCost | str) -> float:
    """Return a candidate's seconds of encoding plus decoding; inf if it can't be used."""
    return cost.encode + cost.decode if isinstance(cost, CodecCost) else inf


def _why_not(cost: CodecCost | str) -> str:
    """Return the reason why a candidate can't be used."""
    return cost if isinstance(cost, str) else "there are no point-to-point connections"


def _explain_choice(first: bool, link: LinkModel, taken: float, compute: float, fraction: float) -> str:
    """Return the sentence that explains why the chosen codec is fast enough; `first` if it is the least lossy."""
    if link.size == 1:
        return "a single worker sends nothing"
    least = "it is the least lossy, and " if first else ""
    takes = f"an exchange takes {units.seconds(taken)} after {units.seconds(compute)} of computation"
    if taken <= fraction * compute:
        return f"{least}{takes}, at most {fraction:.0%} of it" + ("" if first else ", unlike with less lossy ones")
    fast = f"a step is at most {fraction:.0%} longer than with the fastest candidate"
    return f"{least}{takes}, and {fast}" + ("" if first else ", unlike with any less lossy one")
