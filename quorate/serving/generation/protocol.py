"""Messages between the machines that split a language model: one gRPC stream per machine, framed like a federation's.

The leader has the texts. The others connect to it, load the blocks that it names, and compute them for the hidden
states that it sends. Machines keep the keys and values of their blocks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.settings import FederationSettings
from quorate.network import channels
from quorate.network.frames import Count, Digest, MalformedMessage, MessageHeader, frame

SERVICE, METHOD = "quorate.Generation", "Work"
ALIVE_EVERY = 0.2
"""Seconds between two heartbeats, on both sides."""
MOST_ROWS = 8193  # of a text in one step; a model with LongRoPE takes its original context and one more at once
"""Tokens in a message."""
_MOST_BYTES = 1 << 30  # of a message
_Number = Annotated[int, Field(ge=0, lt=1 << 31)]


class Hello(MessageHeader):
    """A machine's first message.

    Args:
        model: SHA-256 of the run's parameters.
    """

    kind = "hello"
    model: Digest


class Hold(MessageHeader):
    """The leader's instruction to load these blocks; the machine echoes the message when it has loaded them."""

    kind = "hold"
    blocks: Annotated[tuple[_Number, ...], Field(max_length=10_000)]


class Compute(MessageHeader):
    """A request to run blocks `begin` to `end` - 1 on the hidden states whose bytes follow.

    Args:
        number: the step's number, which the answer repeats.
        rows: text, start and number of tokens of each text; see `quorate.tasks.language.rows.Rows`.
        answers: whether an answer is needed.
    """

    kind = "compute"
    number: Count
    begin: _Number
    end: _Number
    rows: Annotated[
        tuple[tuple[Count, _Number, Annotated[int, Field(ge=1, le=MOST_ROWS)]], ...], Field(max_length=1024)
    ]
    answers: bool


class Computed(MessageHeader):
    """The answer to `Compute`, followed by the bytes of the last block's output."""

    kind = "computed"
    number: Count
    begin: _Number


class Forget(MessageHeader):
    """Notice that a text has ended, so that its cached keys and values can be freed."""

    kind = "forget"
    text: Count


class Alive(MessageHeader):
    """A heartbeat."""

    kind = "alive"


def frame_hidden_states(header: MessageHeader, hidden: Tensor) -> bytes:
    """Serialize a header and hidden states (rows, width) as one message, in float32."""
    return frame(header, hidden.float().contiguous().numpy().tobytes())


def parse_hidden_states(content: memoryview, rows: int, width: int) -> Tensor:
    """Return the hidden states (rows, width) of a message.

    Raises:
        MalformedMessage: if they have another size.
    """
    if len(content) != 4 * rows * width:
        raise MalformedMessage(f"{len(content)} bytes of hidden states, not {4 * rows * width}")
    return torch.frombuffer(bytearray(content), dtype=torch.float32).view(rows, width)


def count_rows(sizes: Sequence[tuple[int, int, int]]) -> int:
    """Return the total number of token rows in a message, given each text's (text, start, tokens)."""
    return sum(tokens for _, _, tokens in sizes)


def channel_options() -> list[tuple[str, int | str]]:
    """Return gRPC's options of the connection, for either side."""
    own = {"grpc.max_receive_message_length": _MOST_BYTES}
    return [*(dict(channels.channel_options(FederationSettings(), direct=True)) | own).items()]
