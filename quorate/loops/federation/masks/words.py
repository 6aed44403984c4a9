"""Changes as integers on a scale that all workers share, so that their sum means something."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.digests import digest_of_json, tensor_digest
from quorate.core.errors import Diverged
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, leaf
from quorate.privacy.fixed_point import DTYPES, MultiplePrecision
from quorate.programs.local_steps.change_buckets import ChangeBucket
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.rounds.coding import Change
from quorate.programs.rounds.messages import (
    InvalidMessage,
    Update,
)

BLOCK = 512
"""The entries that share a limit."""
MOST_WORKERS = 1000
PRECISE = MultiplePrecision(MOST_WORKERS)
"""The encoding of numbers whose scale is unknown."""
TERMS = "terms."
"""Begins the name of a fragment's terms in a packet."""
LOGGED, SKEW = "~", "skew"
"""Begin the names of sums apart from the changes: a logged value, and the skew."""
ROOM = {8: 2.5, 16: 16.0, 32: 1024.0}
"""A block's limit over its mean peak, by the bits of a word."""
_PER_OCTAVE = 4  # exponents


class Terms(NamedTuple):
    """How the changes of a fragment are encoded and masked.

    Args:
        number: Tells them from all other terms, as `committee` does for their holders.
        capacity: The most changes in a sum.
        holders: The signed keys (n, bytes) of the holders.
        exponents: The logarithm of each block's limit.
    """

    number: int
    committee: int
    bits: int
    capacity: int
    is_guess: bool
    holders: Tensor
    exponents: Tensor

    @classmethod
    def read(cls, message: Message) -> Terms:
        """Invert `write`, or raise `InvalidMessage`."""
        kinds = [(each.dtype, each.dim()) for each in message]
        if kinds != [(torch.int64, 1), (torch.uint8, 2), (torch.int8, 1)] or len(message[0]) != 5:
            raise InvalidMessage("terms of another form")
        number, committee, bits, capacity, is_guess = message[0].tolist()
        terms = cls(number, committee, bits, capacity, bool(is_guess), message[1].clone(), message[2].clone())
        if bits not in DTYPES or not 0 < capacity <= MOST_WORKERS or not terms.levels:
            raise InvalidMessage(f"terms with {bits} bits for {capacity} workers")
        return terms

    def write(self) -> Message:
        """Return them as a message."""
        return torch.tensor(self[:5], device="cpu"), self.holders, self.exponents

    def compute_subject(self, fragment: int) -> bytes:
        """Return the digest on which all changes in a sum must agree."""
        return digest_of_json([fragment, *(tensor_digest(each).hex() for each in self.write())])

    @property
    def levels(self) -> int:
        """The largest magnitude of a word."""
        return ((1 << (self.bits - 1)) - 1) // self.capacity

    @property
    def peak_unit(self) -> float:
        """The share of a block's limit in which its largest magnitude is counted."""
        return 2.0**-14 / ROOM[self.bits]

    @property
    def limits(self) -> Tensor:
        """The largest magnitude of each block; `exp2` might round differently on another processor."""
        exponents = self.exponents.long()
        return torch.ldexp(1 + (exponents % _PER_OCTAVE).double() / _PER_OCTAVE, exponents // _PER_OCTAVE)

    def describe_words(self, fragment: Fragment, statistics: int) -> Message:
        """Return a template of the result of `join_words`."""
        entries = sum(each.place.stop - each.place.start for each in fragment)
        return (
            torch.empty(entries, dtype=DTYPES[self.bits], device="meta"),
            torch.empty(len(self.exponents), dtype=torch.int32, device="meta"),
            describe_numbers(1 + statistics),
        )

    def decode_peaks(self, words: Tensor) -> Tensor:
        """Return the sum of each block's largest magnitudes before clipping."""
        return words.clamp(min=0) * self.peak_unit * self.limits


def find_exponents(limits: Tensor) -> Tensor:
    """Return the exponents that stand for about these limits."""
    return (limits.log2() * _PER_OCTAVE).round().clamp(-128, 127).to(torch.int8)


def count_blocks(fragment: Fragment) -> list[int]:
    """Return the number of blocks of each bucket."""
    return [-((each.place.start - each.place.stop) // BLOCK) for each in fragment]


class WordsBucket(ChangeBucket):
    """A bucket whose message has its words, and the largest magnitude of each block.

    What clipping and rounding leave out goes with the next change.

    Args:
        weight: The factor by which the words are larger than the change.
        largest: The magnitude beyond which the weighted change is taken for a fault.
    """

    def __init__(self, usual: ChangeBucket, terms: Terms, limits: Tensor, weight: float, largest: float) -> None:
        vars(self).update(vars(usual))  # its place and layout, which take longer to compute than a small round
        self._terms = terms
        self._units = (limits / terms.levels / weight).to(torch.float64 if terms.bits == 32 else self.dtype)[:, None]
        self._largest = largest / weight

    def _as_blocks(self, values: Tensor) -> Tensor:
        return functional.pad(values, (0, -len(values) % BLOCK)).view(-1, BLOCK).to(self._units.dtype)

    def encode_change(self, change: Tensor, state: Tree, at: StepContext) -> tuple[Message, Tree]:
        """Return the message of a donated change (n,), and its residual."""
        if state:
            change += leaf(state, "residual")
        blocks = self._as_blocks(change)
        peaks = blocks.abs().amax(1, keepdim=True)
        if not float(peaks.max()) <= self._largest:
            raise Diverged("a change is not finite, or far larger than the other workers'")
        levels = self._terms.levels
        words = blocks.div_(self._units).round_().clamp_(-levels, levels).view(-1)[: len(change)]
        peaks = (peaks.double() / self._units / levels / self._terms.peak_unit).ceil().view(-1)
        message = (words.to(DTYPES[self._terms.bits]), peaks.clamp(max=(2**31 - 1) // self._terms.capacity).int())
        return message, {"residual": change.sub_(self.decode(message, at))}

    def decode(self, message: Message, at: StepContext) -> Tensor:
        """Return the change (n,) that words stand for."""
        return self._as_blocks(message[0]).mul_(self._units).view(-1)[: len(message[0])].to(self.dtype)


def apply_terms(usual: Fragment, terms: Terms, weight: float = 1.0, largest: float = 1e12) -> Fragment:
    """Return the `WordsBucket`s of a fragment."""
    blocks = count_blocks(usual)
    if sum(blocks) != len(terms.exponents):
        raise InvalidMessage(f"terms for {len(terms.exponents)} blocks, not {sum(blocks)}")
    pairs = zip(usual, terms.limits.split(blocks), strict=True)
    return Fragment([WordsBucket(bucket, terms, limits, weight, largest) for bucket, limits in pairs])


def describe_numbers(count: int) -> Tensor:
    """Return a template of the result of `encode_numbers`."""
    return torch.empty(PRECISE.words * count, dtype=torch.int32, device="meta")


def encode_numbers(numbers: Tensor) -> Tensor:
    """Return the words of numbers (k,) of any scale."""
    return PRECISE.encode(numbers).view(-1)


def decode_numbers(words: Tensor) -> Tensor:
    """Invert `encode_numbers`, also for a sum."""
    return PRECISE.decode(words.view(PRECISE.words, -1))


def find_share(weight: float, update: Update) -> float:
    """Return the weight of running statistics, which don't grow with a worker's steps as its change does."""
    return weight * max(update.speed, 1 / 64)


def join_words(
    change: Change, statistics: Tensor | None, weight: float, update: Update, factor: float = 1.0
) -> Message:
    """Return all that is masked: the words of a change, its peaks, and its length followed by running statistics.

    Args:
        factor: That by which the words are larger than `weight` says, unknown to the server.
    """
    lengths = torch.stack([bucket.decode(message, at).norm() for bucket, message, at in change.iterate()])
    numbers = [lengths.norm().double()[None] * weight * factor]
    if statistics is not None:
        numbers.append(statistics.double() * find_share(weight, update))
    words, peaks = map(torch.cat, zip(*change.messages, strict=True))
    return words, peaks, encode_numbers(torch.cat(numbers))


def decode_words(words: Tensor, usual: Fragment, terms: Terms, at: StepContext) -> list[Tensor]:
    """Return the values of each bucket, given the words of a whole fragment."""
    parts = words.split([each.place.stop - each.place.start for each in usual])
    return [bucket.decode((part,), at) for bucket, part in zip(apply_terms(usual, terms), parts, strict=True)]
