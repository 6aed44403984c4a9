"""One process's part in the rounds: an ordinary replica of its own shards, whose buckets are waves."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import Diverged, QuorateError
from quorate.core.messages import Message, Ragged, size_in_bytes
from quorate.exchange.encoding.cpu_kernels import allocate_apart
from quorate.exchange.named_buckets import bucket_layout
from quorate.loops.federation.member.shards.ranges import ShardRanges
from quorate.loops.federation.member.shards.waves import Coder, Wave, plan_waves
from quorate.loops.federation.spool import Spool
from quorate.loops.node.team import Team
from quorate.loops.script.model_views import ParametersView
from quorate.loops.script.sharding import get_local
from quorate.network.serialization import byte_ranges, deserialize, message_specs
from quorate.programs.local_steps.change_buckets import BUCKET
from quorate.programs.local_steps.fragments import Fragment, Outgoing
from quorate.programs.rounds.coding import Change, Coding, locate_context
from quorate.programs.rounds.messages import PARAMETERS, Pace, compute_crc
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.replica import make_replica

_PACKETS_SHARE = 0.5  # of a shard's bytes, which the first process's packets may take in memory
_LEAST_PACKETS_BYTES = 1 << 22  # so that a small model needs no files


class Outline(NamedTuple):
    """What all processes need to know of a change, as JSON values.

    Args:
        ends: The first entry of each bucket, and the end of the last one.
        name: The result of `Coding.identify`; None if only the first process has the buckets, as with masks.
        version: That of the change's context, and `sender` its rank.
    """

    ends: Sequence[int]
    name: tuple[int, bool, bool] | None
    version: int
    sender: int


class _Plan(NamedTuple):
    """A fragment as waves.

    Args:
        numbers: The result of `plan_waves`.
        whole: The fragment's own buckets; None on a process that is no coder.
    """

    waves: Fragment
    numbers: list[dict[int, int]]
    whole: Fragment | None


class Shard:
    """All processes create this. The first one then uses `run_on_all`, while the others are in `Team.wait_for_numbers`.

    The keyword arguments of the methods are those that only the first process has, and only it gets their results.

    Raises:
        QuorateError: If a parameter is not sharded by rows.
    """

    coding: Coding

    def __init__(self, method: Method, parameters: Sequence[Tensor], team: Team) -> None:
        shapes = []
        for (name, _, _), parameter in zip(method.layout.places, parameters, strict=True):
            if not all(each.is_shard(0) for each in parameter.placements):  # type: ignore[attr-defined]
                raise QuorateError(
                    f"`{name}` is not sharded by its rows alone, which a federation needs",
                    "call `fully_shard` without `shard_placement_fn`, with a mesh of one dimension",
                )
            shapes.append((name, get_local(parameter).shape))
        method.load_kernels()
        self.method = method
        self._team = team
        self._like = method.templates[PARAMETERS].new_empty(0)
        self._lengths = [shape.numel() for _, shape in shapes]
        self.ranges = ShardRanges(team, self._lengths, self._like)
        buffers: dict[str, Tensor] = {}
        self.parameters = ParametersView(bucket_layout(shapes, self._like.dtype), parameters, buffers.__getitem__)
        """This process's shards, one after another."""
        self._all = slice(0, len(self.parameters))
        self.common = self.parameters.read(self._all, allocate_apart(self.parameters, 1))
        """The same entries of the common model, in host memory."""
        self.replica = make_replica(method, self, self.common)
        self.spool = Spool(max(_LEAST_PACKETS_BYTES, int(_PACKETS_SHARE * self.common.nbytes)))
        team.serve = self._serve

    def read_extras(self) -> dict[str, Tensor]:
        """Return nothing, since buffers are not sharded; see `OwnModel`."""
        return {}

    def write_extras(self, extras: dict[str, Tensor]) -> None:
        """Do nothing; see `read_extras`."""

    def run_on_all(self, method: Callable[..., Any], *arguments: Any, **own: Any) -> Any:
        """Let all processes call one of these methods with some JSON values, and return the first one's result."""
        self._team.request([method.__name__, arguments])
        with torch.no_grad():
            return method(*arguments, **own)

    @torch.no_grad()
    def _serve(self, request: Any) -> None:
        name, arguments = request
        getattr(self, name)(*arguments)

    # The common model.

    def sample(self, stride: int, stop: int) -> Tensor:
        """Return the entries `[:stop:stride]` of the common parameters."""
        return self.ranges.sample(self.common, stride, stop)

    def list_crcs(self) -> list[int]:
        """Return the CRC-32 of each shard of the common parameters, in the order of `ShardRanges.lengths`."""
        own = [compute_crc({PARAMETERS: each}) for each in self.common.split(self._lengths)]
        return [each for parameter in zip(*self._team.gather(own), strict=True) for each in parameter]

    def _iterate_pieces(self) -> Iterator[slice]:
        length = self.method.layout.numel
        for start in range(0, length, BUCKET):
            yield slice(start, min(start + BUCKET, length))
            self.spool.release()

    def read_common(self, *, out: Tensor | None = None) -> None:
        """Copy the common parameters into a tensor (d,) of the spool."""
        for place in self._iterate_pieces():
            values = self.ranges.collect({0: place}, self.common[self.ranges.find_own(place)])
            if out is not None:
                out[place] = values

    def replace_common(self, *, values: Tensor | None = None) -> None:
        """Continue from other common parameters (d,); see `Replica.replace_common`."""
        for place in self._iterate_pieces():
            own = self.ranges.spread({0: place}, self._like if values is None else values[place])
            self.replica.replace_slice(self.ranges.find_own(place), own)

    def load_common(self) -> None:
        """See `Replica.load_common`."""
        self.replica.load_common()

    def show_common(self) -> None:
        """Write the common parameters into the model, but leave the remainder of its rounding as it is."""
        self.parameters.write(self._all, self.common)

    # Changes.

    def begin_pace(self, pace: dict[str, Any]) -> None:
        """Use the buckets of a pace from now on."""
        self.coding = Coding(self.method, Pace.model_validate(pace))

    def _plan(self, outline: Outline, whole: Fragment | None) -> _Plan:
        if outline.name is not None:
            number, is_up, is_final = outline.name
            whole = self.coding.get_fragment(number, is_up=is_up, is_final=is_final)
        context = self.method.make_context(outline.version, outline.sender)
        places = list(map(slice, outline.ends[:-1], outline.ends[1:]))
        numbers = plan_waves(places, 1 if outline.name is None else self._team.size)
        waves = []
        for wave in numbers:
            coder = None
            if whole is not None and self._team.rank in wave:
                bucket = whole.buckets[wave[self._team.rank]]
                coder = Coder(bucket, locate_context(context, bucket))
            by_rank = {rank: places[number] for rank, number in wave.items()}
            waves.append(Wave(self._team, self.ranges, by_rank, coder, self._like))
        return _Plan(Fragment(waves), numbers, whole)

    def encode(self, fields: Sequence[Any], *, whole: Fragment | None = None) -> list[Message]:
        """Return the message of each bucket for the change with an `Outline`.

        Raises:
            Diverged: Only on the first process, which decides how all go on.
        """
        outline = Outline(*fields)
        plan = self._plan(outline, whole)
        try:
            change = self.replica.encode(plan.waves, self.method.make_context(outline.version, outline.sender))
        except Diverged:
            if self._team.is_first:
                raise
            return []
        if outline.name is None:  # the first process has encoded all
            return change.messages
        if whole is not None:
            return self._take_in(whole, plan.numbers, change.messages)
        for wave, message in zip(plan.numbers, change.messages, strict=True):
            if self._team.rank in wave:
                self._send(0, message)
        return []

    def _take_in(self, whole: Fragment, numbers: list[dict[int, int]], own: list[Message]) -> list[Message]:
        """Return all coders' messages. They go to the spool, since the last changes together may exceed a shard."""
        templates = {str(number): each.template for number, each in enumerate(whole)}
        specs = message_specs({name: each for name, each in templates.items() if not isinstance(each, Ragged)})
        spooled = deserialize(specs, self.spool.allocate(byte_ranges(specs)[1]))
        for wave, own_message in zip(numbers, own, strict=True):
            for rank, number in wave.items():
                name = str(number)
                message = self._receive(rank, templates[name]) if rank else own_message
                if name in spooled:
                    for target, source in zip(spooled[name], message, strict=True):
                        target.copy_(source)
                else:
                    spooled[name] = message
            self.spool.release()
        return [spooled[name] for name in templates]

    def _hand_out(self, fields: Sequence[Any], whole: Change | None) -> Change:
        """Give each coder its messages of the first process's change, and return that change as waves."""
        outline = Outline(*fields)
        plan = self._plan(outline, None if whole is None else whole.fragment)
        messages = []
        for wave in plan.numbers:
            own: Message = ()
            for rank, number in wave.items():
                if whole is None and rank == self._team.rank:
                    assert plan.whole is not None
                    own = self._receive(0, plan.whole.buckets[number].template)
                elif whole is not None and rank:
                    self._send(rank, whole.messages[number])
                elif whole is not None:
                    own = whole.messages[number]
            messages.append(own)
            self.spool.release()
        context = self.method.make_context(outline.version, outline.sender)
        return Change(plan.waves, messages, context, Outgoing(messages, messages))

    def merge(
        self,
        of_answer: Sequence[Any] | None,
        of_own: Sequence[Any] | None,
        is_late: bool,
        *,
        answer: Change | None = None,
        own: Change | None = None,
    ) -> None:
        """See `Replica.merge`; the first arguments are the `Outline`s of the changes."""
        if of_answer is not None:
            answer = self._hand_out(of_answer, answer)
        if of_own is not None:
            own = self._hand_out(of_own, own)
        self.replica.merge(answer, own, is_late)
        self.spool.release()

    def take_back(self, of_own: Sequence[Any], is_late: bool, *, own: Change | None = None) -> None:
        """See `Replica.take_back`."""
        self.replica.take_back(self._hand_out(of_own, own), is_late)
        self.spool.release()

    def forget_changes(self) -> None:
        """See `Replica.forget_changes`."""
        self.replica.forget_changes()

    def _send(self, rank: int, message: Message) -> None:
        node = self._team.node
        if isinstance(message, Ragged):
            node.send(rank, (torch.tensor([len(each) for each in message], device="cpu"),)).wait()
        if size_in_bytes(message):
            node.send(rank, tuple(message)).wait()

    def _receive(self, rank: int, template: Message) -> Message:
        node = self._team.node
        shapes = [each.shape for each in template]
        if isinstance(template, Ragged):
            _, (rows,) = node.recv(rank, (torch.empty(len(template), dtype=torch.int64, device="cpu"),)).wait()
            shapes = [torch.Size([count, *shape[1:]]) for count, shape in zip(rows.tolist(), shapes, strict=True)]
        message = tuple(each.new_empty(shape, device="cpu") for each, shape in zip(template, shapes, strict=True))
        if size_in_bytes(message):
            _, message = node.recv(rank, message).wait()
        return type(template)(message)
