"""Secure comparison of masked numbers: the owner deals tables for a mask, and the servers look up x + mask in them.

The servers' functions are generators: in each round, one yields the tensor for the other server and receives that
server's tensor. Bits are packed along the last axis, with the bits of eight different numbers in a byte; so the length
of a row is a multiple of eight.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from itertools import combinations

import torch
from torch import Tensor

from quorate.exchange.encoding import bit_packing
from quorate.privacy.private_prediction.shares import Dealer, Holder

Rounds = Generator[Tensor, Tensor, Tensor]
"""Yields this server's tensor of a round, and receives the other server's; returns a share."""

_DIGIT, _DIGITS = 5, 6
RANGE = 1 << (_DIGIT * _DIGITS - 1)
"""Numbers from -RANGE to RANGE - 1 are compared correctly, and so are the signs of their differences."""
_FAN_IN = 4  # factors of a product of bits that takes one round


def pack_bits(bits: Tensor) -> Tensor:
    """Pack bits (..., n), uint8, into bytes (..., n / 8)."""
    return bit_packing.pack(bits.reshape(-1), 1).view(*bits.shape[:-1], -1)


def unpack_bits(planes: Tensor) -> Tensor:
    """Unpack bytes (..., n / 8) into bits (..., n), int64."""
    bits = bit_packing.unpack(planes.reshape(-1), 8 * planes.numel(), 1)
    return bits.view(*planes.shape[:-1], -1).to(torch.int64)


def deal_negative(dealer: Dealer, mask: Tensor) -> None:
    """Deal the correlated randomness that `negative` needs for numbers with these masks (n,)."""
    digit = _digits(mask)
    below, same = (1 << digit) - 1, 1 << digit  # bit v: is v below the digit of the mask, or equal to it?
    top = digit[-1]  # bit v: is v - top negative, and does borrowing one change that?
    below[-1] = (0xFFFF0000 << top) | (0xFFFF0000 >> (32 - top))
    same[-1] = 0x10001 << (top % 16)
    dealer.share_bits(below.to(torch.int32))
    dealer.share_bits(same[1:].to(torch.int32))
    masks = dealer.random_bits((2, _DIGITS - 1, len(mask) // 8))
    products = _subset_products(masks[0])
    dealer.share_bits(products[1:])
    for i, each in enumerate(masks[1]):
        dealer.share_bits(products[: 1 << (_DIGITS - 1 - i)] & each)


def negative(holder: Holder, masked: Tensor) -> Rounds:
    """Compute this server's XOR shares of the sign bits x < 0, packed as (n / 8,), in one round.

    x + mask - mask is negative if its highest digit is, after a borrow from the digits below. A digit passes a borrow
    on if its own difference is 0, which makes a polynomial of single bits, evaluated by Horner's rule.

    Args:
        masked: x + mask, (n,).
    """
    digit, others = _digits(masked).to(torch.int32), _DIGITS - 1
    below = pack_bits(((holder.take(digit.shape, torch.int32) >> digit) & 1).to(torch.uint8))
    same = pack_bits(((holder.take(digit[1:].shape, torch.int32) >> digit[1:]) & 1).to(torch.uint8)).flip(0)
    products = _prepend_one(holder, holder.take(((1 << others) - 1, below.shape[1]), torch.uint8))
    tables = [holder.take((1 << (others - i), below.shape[1]), torch.uint8) for i in range(others)]
    own = torch.cat([same ^ products[_powers_of_two(others)], below[:-1] ^ torch.stack([table[0] for table in tables])])
    opened = own ^ (yield own)
    total = torch.zeros_like(products)
    for i, table in enumerate(tables):
        total = total ^ table ^ (products[: len(table)] & opened[others + i])
        total = _multiply_by_bit(total, opened[others - 1 - i])
    return total[0] ^ below[-1]


def deal_largest(dealer: Dealer, masks: Tensor) -> None:
    """Deal the correlated randomness that `largest` needs for candidates with these masks (m, n)."""
    first, second = _pairs(len(masks))
    deal_negative(dealer, (masks[first] - masks[second]).reshape(-1))
    for sizes in _levels(len(masks) - 1):
        for size in sizes:
            products = _subset_products(dealer.random_bits((size, len(masks) * masks.shape[1] // 8)))
            dealer.share_bits(products[1:])


def largest(holder: Holder, masked: Tensor) -> Rounds:
    """Compute shares of the one-hot argmax bits (m, n / 8) over m candidates; ties go to the first.

    Each candidate is compared with each other one at the same time. The largest has won all comparisons.

    Args:
        masked: candidates plus their masks, (m, n), m >= 2.
    """
    count, (first, second) = len(masked), _pairs(len(masked))
    loses = yield from negative(holder, (masked[first] - masked[second]).reshape(-1))
    loses = loses.view(len(first), -1)
    wins = torch.empty(count, count, loses.shape[1], dtype=torch.uint8)
    wins[second, first] = loses
    wins[first, second] = invert_bits(holder, loses)
    others = torch.tensor([[j for j in range(count) if j != i] for i in range(count)]).T
    factors = wins[torch.arange(count), others].reshape(count - 1, -1)
    for sizes in _levels(count - 1):
        factors = yield from _multiply_groups(holder, factors, sizes)
    return factors.view(count, -1)


def invert_bits(holder: Holder, bits: Tensor) -> Tensor:
    """Return this server's XOR shares of the negated bits."""
    return ~bits if holder.server == 0 else bits


def deal_selected(dealer: Dealer, masks: Tensor) -> None:
    """Deal the correlated randomness that `sum_selected` needs for candidates with these masks (m, n)."""
    hidden = dealer.random_bits((len(masks), masks.shape[1] // 8))
    dealer.share_bits(hidden)
    bits = unpack_bits(hidden)
    dealer.share(bits)
    dealer.share(bits * masks)


def sum_selected(holder: Holder, masked: Tensor, share: Tensor, chosen: Tensor) -> Rounds:
    """Return additive shares (n,) of the sum of the chosen candidates, in one round.

    Args:
        masked: candidates plus their masks, (m, n).
        share: this server's additive share of the masks.
        chosen: this server's shares of the selection bits, (m, n / 8).
    """
    own = chosen ^ holder.take(chosen.shape, torch.uint8)
    opened = unpack_bits(own ^ (yield own))
    bits, products = holder.take(masked.shape), holder.take(masked.shape)
    candidates = (masked if holder.server == 0 else 0) - share
    return (opened * candidates + (1 - 2 * opened) * (masked * bits - products)).sum(0)


def _multiply_groups(holder: Holder, factors: Tensor, sizes: list[int]) -> Rounds:
    """Compute shares of the AND of each group of consecutive bit factors, with group sizes `sizes`, in one round."""
    tables = [_prepend_one(holder, holder.take(((1 << size) - 1, factors.shape[1]), torch.uint8)) for size in sizes]
    own = factors ^ torch.cat([table[_powers_of_two(size)] for table, size in zip(tables, sizes, strict=True)])
    opened = own ^ (yield own)
    products = []
    for table, each in zip(tables, opened.split(sizes), strict=True):
        for bit in each.flip(0):
            table = _multiply_by_bit(table, bit)
        products.append(table[0])
    return torch.stack(products)


def _multiply_by_bit(table: Tensor, opened: Tensor) -> Tensor:
    """Multiply a shared product by a secret bit b, given the opened value b + a for its mask a.

    Args:
        table: shares of the product so far times each subset of the masks; the bits of the row index select the masks,
            and the highest bit selects a.
    """
    half = len(table) // 2
    return table[half:] ^ (table[:half] & opened)


def _subset_products(masks: Tensor) -> Tensor:
    """Return the AND (2^k, w) of every subset of the masks (k, w); the bits of the row index select the subset."""
    products = torch.full_like(masks[:1], 255)
    for mask in masks:
        products = torch.cat([products, products & mask])
    return products


def _prepend_one(holder: Holder, products: Tensor) -> Tensor:
    """Prepend a row with this server's share of 1, the empty product."""
    return torch.cat([torch.full_like(products[:1], 255 if holder.server == 0 else 0), products])


def _digits(numbers: Tensor) -> Tensor:
    """Split numbers (n,) into their lowest six 5-bit digits (6, n), least significant first."""
    return (numbers >> (_DIGIT * torch.arange(_DIGITS)[:, None])) & ((1 << _DIGIT) - 1)


def _powers_of_two(count: int) -> Tensor:
    return 1 << torch.arange(count)


def _pairs(count: int) -> tuple[Tensor, Tensor]:
    """Return the first and the second indices of all pairs i < j below `count`."""
    first, second = torch.tensor(list(combinations(range(count), 2))).T
    return first, second


def _levels(factors: int) -> Iterator[list[int]]:
    """Yield the group sizes of each round of a product tree that reduces `factors` bits to one."""
    while factors > 1:
        products = -(-factors // _FAN_IN)
        yield [factors // products + (i < factors % products) for i in range(products)]
        factors = products
