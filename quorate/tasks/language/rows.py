"""Batches several texts in one step of a language model: every layer but attention takes all their tokens as rows.

Each text has its own keys and values, and attention sees one text after the other, so that texts of any length share a
step. Source: Yu et al., "Orca: a distributed serving system for transformer-based generative models", OSDI 2022,
section 3.2 (selective batching).

On a GPU, texts of similar length that each get one token share one call of attention.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from quorate.tasks.language.stacked_cache import StackedCache, choose_capacity

_LEAST = 64  # tokens for which there is room at first


class Cache:
    """The key-value cache of one text, for some blocks of a model."""

    def __init__(self) -> None:
        """Create an empty key-value cache for one text."""
        self._held = dict[int, tuple[Tensor, Tensor, int]]()
        self._stacked = dict[int, tuple[StackedCache, int]]()  # with the text's slot; in place of `_held`
        self.past: object = None
        """The text's cached state, for a model that can't be divided into blocks."""

    def add(self, block: int, keys: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
        """Append new keys and values to a block's cache, and return those of all tokens so far, (heads, tokens, width).

        Args:
            keys: (heads, n, width), the keys of the new tokens.
        """
        held_keys, held_values, seen = self._take(block, keys, values)
        total = seen + keys.shape[1]
        if total > held_keys.shape[1]:
            held_keys, held_values = (_grow_buffer(each, seen, 2 * total) for each in (held_keys, held_values))
        held_keys[:, seen:total], held_values[:, seen:total] = keys, values
        self._held[block] = held_keys, held_values, total
        return held_keys[:, :total], held_values[:, :total]

    def _take(self, block: int, keys: Tensor, values: Tensor) -> tuple[Tensor, Tensor, int]:
        """Remove and return a block's buffers and their number of tokens; empty ones are like `keys` and `values`."""
        if block in self._stacked:
            stack, slot = self._stacked.pop(block)
            return stack.select(slot)
        return self._held.pop(block, (keys[:, :0], values[:, :0], 0))

    def _count_tokens(self, block: int) -> int:
        """Return the number of tokens in a block's cache."""
        if block in self._stacked:
            stack, slot = self._stacked[block]
            return stack.lengths[slot]
        if block in self._held:
            return self._held[block][2]
        return 0


def _stack_caches(caches: Mapping[int, Cache], block: int, capacity: int, keys: Tensor, values: Tensor) -> StackedCache:
    """Return the stack of a block's caches, given by their rows; they are copied only if a text has joined or left."""
    places = [each._stacked.get(block) for each in caches.values()]
    if places[0] is not None:
        stack = places[0][0]
        has_same_texts = places == [(stack, slot) for slot in range(len(stack.rows))]
        if has_same_texts and stack.rows == list(caches) and stack.capacity == capacity:
            return stack
    earlier = list[tuple[Tensor, Tensor]]()
    for cache in caches.values():
        held_keys, held_values, seen = cache._take(block, keys, values)
        earlier.append((held_keys[:, :seen], held_values[:, :seen]))
    stack = StackedCache(list(caches), earlier, capacity)
    for slot, cache in enumerate(caches.values()):
        cache._stacked[block] = stack, slot
    return stack


def _grow_buffer(held: Tensor, seen: int, tokens: int) -> Tensor:
    """Return a larger cache buffer with room for `tokens` tokens, holding the first `seen` entries of the old one."""
    larger = held.new_empty(held.shape[0], max(_LEAST, tokens), held.shape[2])
    larger[:, :seen] = held[:, :seen]
    return larger


class Part(NamedTuple):
    """A text's consecutive new tokens in one step, with the text's key-value cache.

    Args:
        cache: the text's cache; None if the text has ended. Its rows then remain as placeholders, because the other
            rows' results depend on the number of rows in their last bits.
        start: position of the first token in the text.
        tokens: number of tokens.
        outputs: The number of last tokens for which the output layer computes logits.
    """

    cache: Cache | None
    start: int
    tokens: int
    outputs: int = 1


class Held(NamedTuple):
    """The parts of a language model that one machine holds.

    Args:
        blocks: indices of the blocks.
        ends: whether it has the embedding and the output layer, too.
    """

    blocks: frozenset[int]
    ends: bool


class Rows(NamedTuple):
    """A text's consecutive new tokens in one step, with the text identified by its id.

    Args:
        text: the text's id; 0 for a text that has ended. See `Part.cache`.
        start: position of the first token; 0 restarts the text.
        tokens: number of tokens.
    """

    text: int
    start: int
    tokens: int


def positions(parts: Sequence[Part]) -> Tensor:
    """Return the position (rows,) of each token in its text."""
    if len(parts) == 1:
        return torch.arange(parts[0].start, parts[0].start + parts[0].tokens)
    return torch.cat([torch.arange(each.start, each.start + each.tokens) for each in parts])


def last_rows(parts: Sequence[Part]) -> Tensor:
    """Return the indices of the rows that need logits: the last `outputs` rows of each part."""
    ends = accumulate(each.tokens for each in parts)
    return torch.tensor([row for each, end in zip(parts, ends, strict=True) for row in range(end - each.outputs, end)])


def attention(
    parts: Sequence[Part],
    block: int,
    query: Tensor,
    keys: Tensor,
    values: Tensor,
    scale: float | None = None,
    window: int | None = None,
) -> Tensor:
    """Compute causal self-attention for each text, updating its key-value cache; the result is (heads, rows, width).

    Args:
        query: (heads, rows, width).
        keys: the keys of the new rows, (heads or a divisor, rows, width); each text's cache holds the earlier ones.
        window: size of the sliding window, including the token itself; None: no limit.
    """
    if values.dtype != keys.dtype:  # under autocast, rotary embeddings give float32, which would fill the cache
        query = query.to(values.dtype)
        keys = keys.to(values.dtype)
    if len(parts) == 1 and parts[0].cache is not None:
        return _attend_one_text(*parts[0].cache.add(block, keys, values), query, scale, window)
    found = torch.zeros_like(query)
    if query.is_cuda and all(each.tokens == 1 for each in parts):
        for capacity, caches in _group_by_capacity(parts, block).items():
            _stack_caches(caches, block, capacity, keys, values).attend(query, keys, values, scale, window, found)
        return found
    begin = 0
    for cache, _, count, _ in parts:
        rows = slice(begin, begin + count)
        if cache is not None:
            all_keys, all_values = cache.add(block, keys[:, rows], values[:, rows])
            found[:, rows] = _attend_one_text(all_keys, all_values, query[:, rows], scale, window)
        begin += count
    return found


def _group_by_capacity(parts: Sequence[Part], block: int) -> dict[int, dict[int, Cache]]:
    """Return the caches of parts with one token each, by the capacity that they need and by their row."""
    groups = dict[int, dict[int, Cache]]()
    for row, part in enumerate(parts):
        if part.cache is not None:
            capacity = choose_capacity(part.cache._count_tokens(block))
            groups.setdefault(capacity, {})[row] = part.cache
    return groups


def _attend_one_text(keys: Tensor, values: Tensor, query: Tensor, scale: float | None, window: int | None) -> Tensor:
    """Compute causal, optionally windowed attention of one text's last queries over all its keys and values."""
    count, total, mask = query.shape[1], keys.shape[1], None
    if window is not None and total > window:
        if count == 1:
            keys, values = keys[:, -window:], values[:, -window:]
        else:
            every = torch.arange(total, device=query.device)
            distance = every[total - count :, None] - every
            mask = (distance >= 0) & (distance < window)
    elif 1 < count < total:
        mask = torch.ones(count, total, dtype=torch.bool, device=query.device).tril(total - count)
    shared = query.shape[0] // keys.shape[0]
    if mask is not None and shared > 1:
        keys, values, shared = (*(each.repeat_interleave(shared, dim=0) for each in (keys, values)), 1)
    causal = mask is None and count > 1
    return functional.scaled_dot_product_attention(
        query[None], keys[None], values[None], mask, is_causal=causal, scale=scale, enable_gqa=shared > 1
    )[0]
