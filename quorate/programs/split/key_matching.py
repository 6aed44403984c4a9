"""Finds the rows that all parties have, by private set intersection; see `quorate.privacy.set_intersection`."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from quorate.core.errors import RecipeError, RunError
from quorate.core.extras import install_command
from quorate.core.node import Node

if TYPE_CHECKING:
    from quorate.privacy.set_intersection import KeyEncryption

COUNT, POINTS, SORTED, COMMON, PLACES = range(21, 26)  # tags


async def matched_rows(node: Node, keys: Sequence[str]) -> Tensor:
    """Return the indices (m,) in this party's table of the rows that all parties have, in ascending order of keys.

    Args:
        keys: the distinct keys of this party's rows.

    Raises:
        RecipeError: if the package `cryptography` is missing.
        RunError: if another party sends anything other than encrypted keys.
    """
    rank, size = node.rank, node.size
    if size == 1:
        return torch.tensor(sorted(range(len(keys)), key=keys.__getitem__), dtype=torch.int64)
    encryption = _make_key_encryption()
    from quorate.privacy.set_intersection import common_mask, common_points, sorted_points

    own, order = await node.compute(encryption.encrypt, keys)
    points, following, previous = own, (rank + 1) % size, (rank - 1) % size
    for _ in range(size - 1):
        sending = _send_points(node, following, points, POINTS)
        received = await _receive_points(node, previous, POINTS)
        await _await_all(sending)
        points = await node.compute(encryption.encrypt_again, received)
    # These are the keys of the following rank, in the order that it knows, encrypted by all.
    if rank:
        await _await_all(_send_points(node, 0, await node.compute(sorted_points, points), SORTED))
        common = await _receive_points(node, 0, COMMON)
    else:
        lists = [points, *[await _receive_points(node, other, SORTED) for other in range(1, size)]]
        common = await node.compute(common_points, lists)
        await _await_all([each for other in range(1, size) for each in _send_points(node, other, common, COMMON)])
    sending = [node.send(following, (await node.compute(common_mask, points, common),), PLACES)]
    _, (found,) = await node.recv(previous, (torch.empty(len(own), dtype=torch.bool),), PLACES)
    await _await_all(sending)
    if int(found.sum()) != len(common):
        raise RunError(
            f"rank {previous} has returned {int(found.sum())} common keys, but rank 0 has found {len(common)}"
        )
    return torch.tensor(sorted(order[found].tolist(), key=keys.__getitem__), dtype=torch.int64)


def _make_key_encryption() -> KeyEncryption:
    """Create this party's `KeyEncryption`; raise `RecipeError` if `cryptography` is not installed."""
    try:
        from quorate.privacy.set_intersection import KeyEncryption
    except ModuleNotFoundError as error:
        raise RecipeError(
            "matching rows by keys needs the package `cryptography`, which is not installed",
            install_command("vertical"),
        ) from error
    return KeyEncryption()


def _send_points(node: Node, dst: int, points: Tensor, tag: int) -> list[Awaitable[None]]:
    """Start sending a list of encrypted keys, preceded by its length; return the pending sends."""
    count = node.send(dst, (torch.tensor([len(points)]),), COUNT)
    return [count, node.send(dst, (points,), tag)] if len(points) else [count]


async def _await_all(sending: Sequence[Awaitable[None]]) -> None:
    for each in sending:
        await each


async def _receive_points(node: Node, src: int, tag: int) -> Tensor:
    """Receive a list of encrypted keys, after validating its announced length."""
    from quorate.privacy.set_intersection import MAX_KEYS, POINT_BYTES

    _, (count,) = await node.recv(src, (torch.empty(1, dtype=torch.int64),), COUNT)
    if not 0 <= int(count) <= MAX_KEYS:
        raise RunError(f"rank {src} announces {int(count)} keys, but at most {MAX_KEYS} can be matched")
    like = torch.empty(int(count), POINT_BYTES, dtype=torch.uint8)
    return (await node.recv(src, (like,), tag))[1][0] if len(like) else like
