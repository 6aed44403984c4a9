"""The fragments of a model, and the names and shapes of their messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.messages import Message, Ragged, describe_message
from quorate.core.prng import StepContext
from quorate.exchange.codecs._properties import get_final_codec
from quorate.exchange.exchange import Exchange
from quorate.programs._local_steps.change_buckets import ChangeBucket, make_bucket, make_fragments
from quorate.programs._local_steps.worker import divide
from quorate.programs._rounds.messages import BUFFERS, PARAMETERS, STATISTICS, InvalidMessage, Pace
from quorate.programs._rounds.method import COARSE, Method


class Change(NamedTuple):
    """One machine's encoded change of a fragment: a message for each bucket, and the context of their encoding."""

    buckets: list[ChangeBucket]
    messages: list[Message]
    context: StepContext

    def select(self, number: int) -> tuple[ChangeBucket, Message, StepContext]:
        """Return a bucket with its message and its own context."""
        return self.buckets[number], self.messages[number], locate_context(self.context, self.buckets[number])

    def iterate(self) -> Iterator[tuple[ChangeBucket, Message, StepContext]]:
        """Yield the result of `select` for each bucket."""
        return map(self.select, range(len(self.buckets)))

    def name_messages(self, fragment: int) -> dict[str, Message]:
        """Return the messages under the names that they have in a packet."""
        return {f"{fragment}.{number}": each for number, each in enumerate(self.messages)}


def locate_context(context: StepContext, bucket: ChangeBucket) -> StepContext:
    """Return the context of a bucket, in which a codec draws other random numbers than in all other buckets."""
    if not bucket.place.start:
        return context
    return context._replace(rand=context.rand.fold("bucket", bucket.place.start))


class Coding:
    """The buckets of a pace's fragments, for both directions.

    All of them work in host memory: a GPU draws other random numbers, and would decode some messages to other values
    than the server.
    """

    def __init__(self, method: Method, pace: Pace) -> None:
        self._method = method
        self.count = pace.fragments
        self._is_coarse = pace.is_coarse
        self._buckets: dict[tuple[bool, bool], list[list[ChangeBucket]]] = {}

    def get_buckets(self, fragment: int, *, is_up: bool, is_final: bool = False) -> list[ChangeBucket]:
        """Return the buckets of a fragment, for the workers' changes or for the server's."""
        key = (is_up, is_final and self._method.streams)
        if key not in self._buckets:
            exchange = self._method.uplink if is_up else self._method.downlink
            if key[1]:
                exchange = replace(exchange, codec=get_final_codec(exchange.codec))
            elif self._is_coarse:
                exchange = replace(exchange, codec=COARSE)
            self._buckets[key] = self._make_buckets(exchange)
        return self._buckets[key][fragment]

    def _make_buckets(self, exchange: Exchange) -> list[list[ChangeBucket]]:
        layout = self._method.layout
        like = torch.empty(0, dtype=self._method.templates[PARAMETERS].dtype, device="cpu")
        if self._method.streams:
            return make_fragments(layout, self.count, exchange, like)
        # A codec with a state may treat a fragment as a whole, so it is not divided.
        # Between workers, the running statistics follow the parameters in the last fragments, and count towards them.
        whole = divide(0, layout.numel + len(self._method.templates[STATISTICS]), self.count)
        places = [slice(each.start, min(each.stop, layout.numel)) for each in whole]
        return [[make_bucket(each, layout, exchange, like)] if each.start < each.stop else [] for each in places]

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
            buckets = self.get_buckets(fragment, is_up=is_up, is_final=is_final)
            messages = [_read(tensors, f"{fragment}.{number}", each.template) for number, each in enumerate(buckets)]
            changes[fragment] = Change(buckets, messages, context)
        return changes


def read_extras(tensors: Mapping[str, Message], templates: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the running statistics and the other buffers in a packet, if it has them."""
    return {name: _read(tensors, name, (templates[name],))[0] for name in (STATISTICS, BUFFERS) if name in tensors}


def read_model(tensors: Mapping[str, Message], templates: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a copy of the whole model in a packet."""
    return {name: _read(tensors, name, (each,))[0].to("cpu", copy=True) for name, each in templates.items()}


def as_messages(tensors: Mapping[str, Tensor]) -> dict[str, Message]:
    """Return each tensor as a message of its own."""
    return {name: (each,) for name, each in tensors.items()}


def _read(tensors: Mapping[str, Message], name: str, like: Message) -> Message:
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
