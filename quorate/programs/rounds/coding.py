"""The fragments of a model, and the names and shapes of their messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import lcm
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.messages import Message, Ragged, describe_message
from quorate.core.prng import StepContext
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs.common.properties import get_final_codec, get_independent_block
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.exchange import Exchange
from quorate.programs.common.outer_step import is_elementwise
from quorate.programs.local_steps.change_buckets import BUCKET, ChangeBucket, make_bucket, make_fragments
from quorate.programs.local_steps.fragments import Fragment, Outgoing, join_buckets
from quorate.programs.local_steps.worker import divide
from quorate.programs.rounds.messages import BUFFERS, PARAMETERS, STATISTICS, InvalidMessage, Pace
from quorate.programs.rounds.method import COARSE, Method

HOST = torch.device("cpu")


class Change(NamedTuple):
    """One machine's encoded change of a fragment: a message for each bucket, and the context of their encoding.

    Args:
        outgoing: That of a streaming worker's own change, whose messages may still be on their way from its GPU.
    """

    fragment: Fragment
    messages: list[Message]
    context: StepContext
    outgoing: Outgoing | None = None

    @property
    def buckets(self) -> Sequence[ChangeBucket]:
        """Those of the fragment."""
        return self.fragment.buckets

    def select(self, number: int) -> tuple[ChangeBucket, Message, StepContext]:
        """Return a bucket with its message and its own context."""
        return self.buckets[number], self.messages[number], locate_context(self.context, self.buckets[number])

    def iterate(self) -> Iterator[tuple[ChangeBucket, Message, StepContext]]:
        """Yield the result of `select` for each bucket."""
        return map(self.select, range(len(self.buckets)))

    def name_messages(self, fragment: int) -> dict[str, Message]:
        """Return the messages under the names that they have in a packet."""
        return {f"{fragment}.{number}": each for number, each in enumerate(self.messages)}


class PendingMessages(Mapping[str, Message]):
    """The messages of a packet, for which whoever reads them waits: the link's thread, and not the script's."""

    def __init__(self, messages: Mapping[str, Message], waits: Sequence[Callable[[], None]]) -> None:
        self._messages = messages
        self._waits = waits

    def __getitem__(self, name: str) -> Message:
        for wait in self._waits:
            wait()
        self._waits = ()
        return self._messages[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._messages)

    def __len__(self) -> int:
        return len(self._messages)


def locate_context(context: StepContext, bucket: ChangeBucket) -> StepContext:
    """Return the context of a bucket, in which a codec draws other random numbers than in all other buckets."""
    if not bucket.place.start:
        return context
    return context._replace(rand=context.rand.fold("bucket", bucket.place.start))


class Coding:
    """The buckets of a pace's fragments, for both directions.

    Args:
        device: Where they work; see `Method.may_code_on_gpu`.
    """

    def __init__(self, method: Method, pace: Pace, device: torch.device = HOST) -> None:
        self._method = method
        self._device = device
        self.count = pace.fragments
        self._is_coarse = pace.is_coarse
        self._is_fine = pace.shares_gradients  # its rare rounds should leave the model nearly as it is
        self._fragments: dict[tuple[bool, bool], list[Fragment]] = {}
        # One kernel then merges a worker's own message and the answer.
        self._shares_buckets = device != HOST and method.uplink.codec == method.downlink.codec

    def get_fragment(self, fragment: int, *, is_up: bool, is_final: bool = False) -> Fragment:
        """Return the buckets of a fragment, for the workers' changes or for the server's."""
        key = (is_up or self._shares_buckets, is_final and self._method.streams)
        if key not in self._fragments:
            exchange = self._method.uplink if key[0] else self._method.downlink
            if self._is_fine and not isinstance(exchange.codec, Identity):
                exchange = replace(exchange, codec=Int8())
            elif key[1]:
                exchange = replace(exchange, codec=get_final_codec(exchange.codec))
            elif self._is_coarse:
                exchange = replace(exchange, codec=COARSE)
            self._fragments[key] = self._make_fragments(exchange)
        return self._fragments[key][fragment]

    def identify(self, fragment: Fragment) -> tuple[int, bool, bool]:
        """Return the number, `is_up` and `is_final` for which `get_fragment` has returned a fragment."""
        return next((each.index(fragment), *key) for key, each in self._fragments.items() if fragment in each)

    def _make_fragments(self, exchange: Exchange) -> list[Fragment]:
        layout = self._method.layout
        like = torch.empty(0, dtype=self._method.templates[PARAMETERS].dtype, device=self._device)
        if self._method.streams:
            return join_buckets(make_fragments(layout, self.count, exchange, like), self._device)
        # Between workers, the running statistics follow the parameters in the last fragments, and count towards them.
        whole = divide(0, layout.numel + len(self._method.templates[STATISTICS]), self.count)
        length = _find_bucket_length(self._method)
        fragments = []
        for each in whole:
            stop = min(each.stop, layout.numel)
            places = [slice(start, min(start + length, stop)) for start in range(each.start, stop, length)]
            fragments.append(Fragment([make_bucket(place, layout, exchange, like) for place in places]))
        return fragments

    def read_changes(
        self,
        tensors: Mapping[str, Message],
        fragments: Iterable[int],
        context: StepContext,
        *,
        is_up: bool,
        is_final: bool,
    ) -> dict[int, Change]:
        """Return the changes in a packet by fragment, or raise `InvalidMessage`."""
        changes = {}
        for fragment in fragments:
            if fragment >= self.count:
                raise InvalidMessage(f"fragment {fragment} of {self.count}")
            buckets = self.get_fragment(fragment, is_up=is_up, is_final=is_final)
            messages = [
                read_message(tensors, f"{fragment}.{number}", each.template) for number, each in enumerate(buckets)
            ]
            changes[fragment] = Change(buckets, messages, context)
        return changes


def _find_bucket_length(method: Method) -> int:
    """Return the most entries of a bucket with an outer optimizer; a fragment is divided only if no bit changes."""
    up, down = (get_independent_block(each.codec) for each in (method.uplink, method.downlink))
    is_plain_mean = is_mean(method.build_aggregator(1)) and method.uplink.adversary is None
    if up is None or down is None or not is_plain_mean:
        return method.layout.numel
    if method.outer_optimizer is not None and not is_elementwise(method.outer_optimizer):
        return method.layout.numel
    block = lcm(up, down)
    return max(1, BUCKET // block) * block


def read_extras(tensors: Mapping[str, Message], templates: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the running statistics and the other buffers in a packet, if it has them."""
    return {
        name: read_message(tensors, name, (templates[name],))[0] for name in (STATISTICS, BUFFERS) if name in tensors
    }


def read_model(tensors: Mapping[str, Message], templates: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the whole model in a packet, which is read-only."""
    return {name: read_message(tensors, name, (each,))[0].cpu() for name, each in templates.items()}


def as_messages(tensors: Mapping[str, Tensor]) -> dict[str, Message]:
    """Return each tensor as a message of its own."""
    return {name: (each,) for name, each in tensors.items()}


def read_message(tensors: Mapping[str, Message], name: str, like: Message) -> Message:
    """Return a message that has the shapes of a template; that of a ragged one may have fewer rows."""
    message = tensors.get(name)
    if message is None:
        raise InvalidMessage(f"a message without `{name}`")
    is_ragged = isinstance(like, Ragged)
    if len(message) != len(like) or not all(_fits(*pair, is_ragged) for pair in zip(message, like, strict=True)):
        raise InvalidMessage(f"`{name}` as {describe_message(tuple(message))}, not {describe_message(like)}")
    return type(like)(message)


def _fits(tensor: Tensor, like: Tensor, is_ragged: bool) -> bool:
    if tensor.dtype != like.dtype or tensor.dim() != like.dim():
        return False
    if is_ragged:
        return tensor.shape[1:] == like.shape[1:] and len(tensor) <= len(like)
    return tensor.shape == like.shape
