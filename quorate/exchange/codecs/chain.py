"""A chain: each codec encodes the head of the message that the codec before it emits.

Several `[[codec]]` tables in a recipe make a chain, in their order.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Self

import torch
from torch import Tensor

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.layout import Layout
from quorate.core.messages import Message, MessageProperties, Ragged, require
from quorate.core.prng import StepContext
from quorate.core.trees import branch
from quorate.exchange.codecs import Codec, Side, State
from quorate.exchange.codecs.common.sparsifier import Sparsifier
from quorate.exchange.codecs.identity import Identity


@dataclass(frozen=True)
class Chain:
    """Codecs applied one after another; their side information is concatenated in the same order.

    If a codec's head has a variable number of rows and another codec follows, the row count is sent after its side
    information.
    """

    parts: tuple[Codec, ...]

    def __str__(self) -> str:
        return ", then ".join(map(str, self.parts)) or "identity"

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Pass the message properties through each codec in turn, checking that they can be chained."""
        for part in self.parts:
            require(
                len(self.parts) == 1 or not part.alone,
                f"{part} needs to be the only codec",
                "leave out the other [[codec]]",
            )
            before = part.wire(before)
        return before

    @property
    def alone(self) -> bool:
        """Whether one of the codecs must be the only one."""
        return any(part.alone for part in self.parts)

    @property
    def unbiased(self) -> bool:
        """Whether all codecs of the chain are unbiased."""
        return all(part.unbiased for part in self.parts)

    def bound(self, d: int) -> float:
        """Return the chain's error bound: known if one codec is lossy, or if two are and the first is a sparsifier.

        The residual of a sparsifier, at most a fraction b of the squared norm, is orthogonal to the error of another
        codec with bound c on the selected entries. The bound is b + c (1 - b), or c if that is more than 1.
        """
        like, bounds = torch.empty(d, device="meta"), []
        for part in self.parts:
            bounds.append(part.bound(len(like)))
            like = part.emits(like)[0]
        lossy = [bound for bound in bounds if bound]
        if len(lossy) == 2 and bounds[0] and isinstance(self.parts[0], Sparsifier) and not self.parts[0].unbiased:
            residual, error = lossy
            return max(error, residual + error * (1 - residual))
        return inf if len(lossy) > 1 else sum(lossy)

    def laid_out(self, layout: Layout) -> Self:
        """Pass the layout on to the first codec, the only one that encodes parameters."""
        return replace(self, parts=(self.parts[0].laid_out(layout), *self.parts[1:])) if self.parts else self

    def init(self, like: Tensor) -> State:
        """Return each codec's initial state, keyed by its position in the chain.

        Raises:
            RecipeError: if a codec keeps a state per entry, but is given other entries in every step.
        """
        state = {}
        for position, part in enumerate(self.parts):
            if like.is_meta and part.init(like):
                raise RecipeError(
                    f"{part} keeps a state for every entry, but is given other entries in every step",
                    'put [[codec]] name = "error_feedback" first',
                )
            state[str(position)] = {} if like.is_meta else part.init(like)
            like = part.emits(like)[0]
        return state

    def emits(self, like: Tensor) -> Message:
        """Return the last codec's head and the side information of all."""
        sides: Side = ()
        ragged = False
        for position, part in enumerate(self.parts):
            emitted = part.emits(like)
            like, *side = emitted
            sides += tuple(side)
            if isinstance(emitted, Ragged):
                ragged = True
                if position + 1 < len(self.parts):
                    sides += (torch.empty(1, dtype=torch.int32, device="meta"),)
        return Ragged((like.to("meta"), *[each.to("meta") for each in sides])) if ragged else (like, *sides)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Apply the codecs in order, each to the head that the previous one emits."""
        return self._encode(x, state, at, 0)

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode, and leave the residual in x; after a sparsifier, only the chosen entries are decoded again."""
        if len(self.parts) == 1:
            head, side, after = self.parts[0].take(x, branch(state, "0"), at)
            return head, side, {"0": after}
        first = self.parts[0] if self.parts else None
        if not isinstance(first, Sparsifier):
            head, side, state = self.encode(x.clone(), state, at)
            x.sub_(self.decode(head.clone(), side, x, at))
            return head, side, state
        chosen, side, _ = first.take(x, {}, at)
        values, count = chosen.clone(), self._row_count(first, x, chosen)
        head, further, state = self._encode(values, state, at, 1)
        error = chosen - self._decode(head.clone(), further, chosen, at, self.parts[1:])
        x.index_add_(0, first.decode_indices(chosen, side, x), error)
        return head, (*side, *count, *further), {"0": {}, **state}

    def _encode(self, x: Tensor, state: State, at: StepContext, start: int) -> tuple[Tensor, Side, State]:
        """Apply the codecs from position `start` on; return the final head, all side information and the new states."""
        sides: Side = ()
        after: dict[str, State] = {}
        for position, part in enumerate(self.parts[start:], start):
            like = x
            x, side, after[str(position)] = part.encode(x, branch(state, str(position)), at)
            sides += side
            if position + 1 < len(self.parts):
                sides += self._row_count(part, like, x)
        return x, sides, after

    @staticmethod
    def _row_count(part: Codec, like: Tensor, head: Tensor) -> Side:
        """Return the head's row count as side information if the codec's messages are ragged; otherwise nothing."""
        return (
            (torch.tensor([len(head)], dtype=torch.int32, device="cpu"),)
            if isinstance(part.emits(like), Ragged)
            else ()
        )

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Decode a message by applying the codecs in reverse order."""
        return self._decode(head, side, like, at, self.parts)

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Decode a message down to the first codec, which adds `share` times the result to `total`."""
        if not self.parts:
            total.add_(head, alpha=share)
            return
        first, own, like, rest = self._split_off_first(side, total, self.parts)
        first.add(total, self._decode(head, rest, like, at, self.parts[1:]), own, share, at)

    def entries(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> tuple[Tensor, Tensor]:
        """Return the indices and decoded values of a message's entries, if the first codec is a sparsifier."""
        first, own, inner, rest = self._split_off_first(side, like, self.parts)
        assert isinstance(first, Sparsifier)
        values = self._decode(head, rest, inner, at, self.parts[1:])
        return first.decode_indices(values, own, like), values

    def _split_off_first(self, side: Side, like: Tensor, parts: Sequence[Codec]) -> tuple[Codec, Side, Tensor, Side]:
        """Return the first codec of `parts`, its side information, a template of its head, and the remaining sides."""
        first, emitted = parts[0], parts[0].emits(like)
        width = len(emitted) - 1
        if not isinstance(emitted, Ragged) or len(parts) == 1:
            return first, side[:width], emitted[0], side[width:]
        rows, most = int(side[width]), len(emitted[0])
        if not 0 <= rows <= most:
            raise QuorateError(f"a message of {first} declares {rows} entries, but can have at most {most}")
        return first, side[:width], like.new_empty(rows, dtype=emitted[0].dtype), side[width + 1 :]

    def _decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext, parts: Sequence[Codec]) -> Tensor:
        """Decode a message through the given codecs, last one first."""
        if not parts:
            return head
        first, own, inner, rest = self._split_off_first(side, like, parts)
        return first.decode(self._decode(head, rest, inner, at, parts[1:]), own, like, at)


EXAMPLES = (Chain(()), Chain((Identity(), Identity())))
