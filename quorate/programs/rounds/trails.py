"""A server's side of a follower: a worker whose link can't carry each result.

The server keeps a copy of its model. When the worker has answered, it gets one result for all rounds since its last.
"""

from __future__ import annotations

from torch import Tensor

from quorate.core.messages import Message
from quorate.programs.rounds.coding import Change, Coding, locate_context
from quorate.programs.rounds.history import Entry
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import BUFFERS, STATISTICS, Packet, State, compute_checksum
from quorate.programs.rounds.method import Method

_FIRST_LAG = 4  # cycles, until it has been measured


class Trail:
    """The model of a follower that has been sent a state, with its parameters (d,) and the coding of its pace."""

    def __init__(self, method: Method, state: State, parameters: Tensor, coding: Coding) -> None:
        self._method = method
        self.state = state
        self._parameters = parameters.clone()
        self._coding = coding
        self._used: set[int] = set()
        self._extras: dict[str, Message] = {}
        self.lag = _FIRST_LAG * state.pace.cycle
        """The steps between its last two results."""

    def skip(self, entry: Entry, worker: int, member: Member) -> None:
        """Note what the follower must learn of a result that it does not get."""
        self._used.update(entry.used.get((worker, member.hello.process), ()))
        self._extras |= {name: each for name, each in entry.packet.tensors.items() if name in (STATISTICS, BUFFERS)}

    def catch_up(self, entry: Entry, member: Member, parameters: Tensor, coding: Coding) -> Packet:
        """Return the result that takes the follower close to the parameters after the last skipped one."""
        context = self._method.make_context(entry.result.version - 1, self._method.server)
        tensors = self._extras
        for number in range(self._coding.count):
            change = Change(self._coding.get_fragment(number, is_up=False), [], context)
            for bucket in change.buckets:
                at = locate_context(context, bucket)
                change.messages.append(bucket.encode(parameters, self._parameters, at))
                bucket.add(self._parameters[bucket.place], [(change.messages[-1], 1.0, at)])
            tensors |= change.name_messages(number)
        self.lag = max(1, entry.result.step - self.state.step)
        own = {
            "fragments": tuple(range(self._coding.count)),
            "used": tuple(sorted(self._used)),
            "is_final": False,
            "checksum": compute_checksum(self._parameters),
            "lag": self.lag,
        }
        result = entry.result.model_copy(update=own | member.describe_own_state())
        self.state = result
        self._coding = coding
        self._used = set()
        self._extras = {}
        return Packet(result, tensors)
