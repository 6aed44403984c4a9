"""Divide the batch of a step among clients of unknown speed that may join and leave.

Each client is asked for as many samples as it can compute, at its measured speed, before the step is expected to end.
All clients therefore reply at about the same time, and none waits for long. If samples are still missing because a
client was lost or has slowed down, the other clients compute them.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import astuple, dataclass, fields

import torch
from torch import Tensor

from quorate.core.trees import Tree, leaf

_RESERVE = 1.02  # over-request factor, so that no step waits for the very last reply
_WORTH = 0.15  # share of a step for which a client waits rather than compute a few samples
_OVERDUE = 1.25  # times the expected duration after which a reply is not counted on any more
_MEMORY = 0.7  # decay factor of earlier measurements
_FASTEST = 4.0  # cap on a client's estimated rate, as a multiple of its mean speed including overhead
_GROWTH = 4.0  # cap on a request, as a multiple of the client's usual one: its speed may be misjudged


@dataclass
class _Measured:
    """A linear model of a client's speed: a request for n samples takes `overhead + n / rate` seconds.

    The line passes through the mean of the client's recent requests, and through its last small request.

    Args:
        samples: exponentially decayed sum of the requests' sample counts; `seconds` and `number` are the same for their
            durations and their count.
        few: sample count of the last small request, which took `few_seconds`.
    """

    samples: float
    seconds: float
    number: float
    few: float
    few_seconds: float

    def add(self, samples: float, seconds: float) -> None:
        """Update the estimate with a request for `samples` samples that took `seconds`."""
        self.samples = _MEMORY * self.samples + samples
        self.seconds = _MEMORY * self.seconds + seconds
        self.number = _MEMORY * self.number + 1
        if samples <= 1.1 * self.few:
            self.few, self.few_seconds = samples, seconds

    @property
    def rate(self) -> float:
        """Samples per second, without the overhead."""
        more, longer = self.samples / self.number - self.few, self.seconds / self.number - self.few_seconds
        mean = self.samples / self.seconds
        return mean if more < self.few else more / max(longer, more / (_FASTEST * mean))

    @property
    def overhead(self) -> float:
        """Fixed seconds per request, spent on transfers."""
        return max(0.0, (self.seconds - self.samples / self.rate) / self.number)

    @property
    def most(self) -> int:
        """Maximum number of samples for the client's next request."""
        return math.ceil(_GROWTH * self.samples / self.number)

    def duration(self, samples: float) -> float:
        """Return how long a request is expected to take."""
        return self.overhead + samples / self.rate


class BatchShares:
    """Measures how fast clients reply, and decides how many samples each one is asked for.

    Args:
        size: number of clients, present or not.
        batch: samples per step across all clients; also the maximum for one request.
        micro_batch: samples of a client's first request.
        smallest: minimum number of samples per request.
    """

    def __init__(self, size: int, batch: int, micro_batch: int, smallest: int = 1) -> None:
        """Prepare to divide each step's `batch` samples among `size` clients by their measured speed."""
        self._size, self._batch, self._micro, self._smallest = size, batch, micro_batch, smallest
        self._measured: dict[int, _Measured] = {}
        self._since: dict[int, float] = {}  # when each request was sent, and its number of samples
        self._asked: dict[int, float] = {}
        self._idle: dict[int, float] = {}
        self._ends, self._length = -math.inf, 0.0
        self.waited = self.worked = 0.0
        """Total seconds that clients were idle (`waited`) and busy (`worked`) since the last reset."""

    @property
    def working(self) -> int:
        """Number of clients that have a request."""
        return len(self._since)

    def begin(self, free: Collection[int]) -> None:
        """Start a step with the given idle clients; any other client without a request is assumed to have left."""
        self._ends = -math.inf
        for client in self._idle.keys() - set(free):
            del self._idle[client]

    def divide(self, free: Collection[int], held: float, now: float) -> dict[int, int]:
        """Return how many samples to request from each idle client; clients that are left out wait for the next step.

        Args:
            held: number of samples already received in this step.
        """
        known = {client: self._measured[client] for client in free if client in self._measured}
        counts = {client: self._micro for client in free if client not in known}
        if not known:
            return counts
        if self._ends - now < _WORTH * self._length:
            missing = (
                self._batch - held - sum(self._asked[each] for each in self._since if self._reply_deadline(each) > now)
            )
            if missing <= 0:
                return counts
            self._length = self._seconds_for(_RESERVE * missing, list(known.values()), len(counts), now)
            self._ends = now + self._length
        left, most, total = self._ends - now, self._batch - int(held), 0.0
        for client, each in known.items():
            before, total = total, total + each.rate * max(0.0, left - each.overhead)
            if samples := min(math.ceil(total) - math.ceil(before), most, each.most):  # their sum is rounded once
                counts[client] = max(samples, self._smallest)
        return counts

    def _seconds_for(self, samples: float, free: list[_Measured], newcomers: int, now: float) -> float:
        """Estimate the seconds that idle clients need for `samples` samples, if busy clients join in once they finish.

        Args:
            newcomers: number of idle clients whose speed is not measured yet; they are assumed to be average.
        """
        working = [
            (self._remaining_seconds(each, now), self._measured[each]) for each in self._since if each in self._measured
        ]
        begins = [(each.overhead, each.rate) for each in free]
        begins += [(rest + each.overhead, each.rate) for rest, each in working]
        unknown = newcomers + len(self._since) - len(working)
        begins += [
            (sum(each[0] for each in begins) / len(begins), sum(each[1] for each in begins) / len(begins))
        ] * unknown
        total = 0.0
        for begin, rate in sorted(begins):
            if total and samples <= begin * total:
                break
            samples, total = samples + begin * rate, total + rate
        return samples / total

    def _remaining_seconds(self, client: int, now: float) -> float:
        """Return the seconds until a client's reply is expected.

        If the reply is overdue, the result is the request's full expected duration.
        """
        usual = self._measured[client].duration(self._asked[client])
        return usual if self._reply_deadline(client) <= now else max(0.0, self._since[client] + usual - now)

    def _reply_deadline(self, client: int) -> float:
        """Return the time after which a client's reply counts as overdue; -inf if its speed is not measured yet."""
        if client not in self._measured:
            return -math.inf
        return self._since[client] + _OVERDUE * self._measured[client].duration(self._asked[client])

    def next_due(self, now: float) -> float:
        """Return the time at which the next reply becomes overdue and may have to be reassigned; inf for never."""
        return min((due for client in self._since if (due := self._reply_deadline(client)) > now), default=math.inf)

    def record_request(self, client: int, samples: int, now: float) -> None:
        """Record that a client was sent a request."""
        self._since[client], self._asked[client] = now, samples
        self.waited += now - self._idle.pop(client, now)

    def record_reply(self, client: int, now: float, failed: bool = False) -> None:
        """Record that a client's request has ended, and update the client's speed estimate unless it failed."""
        since, samples = self._since.pop(client, now), self._asked.pop(client, 0)
        if failed:
            return
        self._idle[client] = now
        self.worked += now - since
        if now <= since:
            return
        if client in self._measured:
            self._measured[client].add(samples, now - since)
        else:
            self._measured[client] = _Measured(samples, now - since, 1.0, samples, now - since)

    def forget(self, client: int) -> None:
        """Forget a client's speed and request, because its number was reassigned to another client."""
        for each in (self._measured, self._since, self._asked, self._idle):
            each.pop(client, None)

    def forget_requests(self) -> None:
        """Record that no client has a request."""
        self._since.clear()
        self._asked.clear()

    def state(self) -> Tree:
        """Return the state between two steps, for a checkpoint."""
        measured = torch.full((self._size, len(fields(_Measured))), math.nan, dtype=torch.float64)
        for client, each in self._measured.items():
            measured[client] = torch.tensor(astuple(each), dtype=torch.float64)
        return {
            "measured": measured,
            **{name: _to_tensor(each, self._size) for name, each in self._tables_by_name().items()},
        }

    def load(self, state: Tree) -> None:
        """Continue from a state that `state` returned."""
        rows = enumerate(leaf(state, "measured").tolist())
        self._measured = {client: _Measured(*row) for client, row in rows if not math.isnan(row[0])}
        for name, each in self._tables_by_name().items():
            each.clear()
            values = leaf(state, name).tolist()
            each |= {client: value for client, value in enumerate(values) if not math.isnan(value)}

    def _tables_by_name(self) -> dict[str, dict[int, float]]:
        """Return the per-client dictionaries of request times, request sizes and idle times, by checkpoint key."""
        return {"since": self._since, "asked": self._asked, "idle": self._idle}


def _to_tensor(values: dict[int, float], size: int) -> Tensor:
    """Convert per-client values to a (size,) tensor, with NaN for clients without a value."""
    held = torch.full((size,), math.nan, dtype=torch.float64)
    held[list(values)] = torch.tensor(list(values.values()), dtype=torch.float64)
    return held
