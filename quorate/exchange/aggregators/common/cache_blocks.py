"""Computation in blocks of coordinates that fit into the cache, on several threads.

On a CPU, torch computes a tensor of a block's length on the calling thread. Several threads process blocks at the same
time, and never wait for one another. The result depends neither on their number nor on their order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from math import hypot, inf

import torch
from torch import Tensor

BLOCK = 3 << 13
"""Coordinates per block: from 2**15 entries on, torch parallelises an operation, which changes the order of its
sums.
"""
ON_DEVICES = 1 << 22
"""Coordinates per block on devices other than a CPU, where each operation takes microseconds to start."""
THREADS = 8
"""The largest number of threads: more would wait for Python's global interpreter lock."""

SMALL = 1e-30
"""A factor below which float32 loses digits."""

Work = Callable[[Sequence[slice]], None]


def in_blocks(updates: Tensor, work: Work, block: int = BLOCK) -> None:
    """Split the d coordinates of updates (n, d) into cache-sized blocks, and process them, on several CPU threads.

    Args:
        updates: the updates, whose device determines the block length and whether several threads are used.
        work: a function that processes a list of coordinate slices; with several threads, each calls it with its share.
    """
    d, on_cpu = updates.shape[1], updates.device.type == "cpu"
    length = block if on_cpu else max(1, ON_DEVICES * block // BLOCK)
    blocks = [slice(first, min(first + length, d)) for first in range(0, d, length)]
    threads = min(torch.get_num_threads(), len(blocks), THREADS) if on_cpu else 1
    if threads < 2:
        work(blocks)
        return
    inference = torch.is_inference_mode_enabled()  # a setting of each thread

    def _process_thread_blocks(first: int) -> None:
        """Run `work` on every `threads`-th block, starting at `first`, in the caller's inference mode."""
        with torch.inference_mode(inference):
            work(blocks[first::threads])

    with ThreadPoolExecutor(threads) as pool:
        for done in [pool.submit(_process_thread_blocks, first) for first in range(threads)]:
            done.result()


@contextmanager
def one_thread(threads: int | None = None) -> Iterator[None]:
    """Limit torch to one thread within the context, since matrix products and norms round by the thread count.

    Args:
        threads: the thread count to set afterwards; None: the previous one.
    """
    before = torch.get_num_threads()  # without this call, a new thread would later inherit another's number
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before if threads is None else threads)


def one_thread_each(work: Work) -> Work:
    """Wrap a work function for `in_blocks` so that torch uses only the calling thread while it runs."""
    threads = torch.get_num_threads()  # read here: new threads start with the number that another one has set last

    def on_one_thread(blocks: Sequence[slice]) -> None:
        """Run `work` on the blocks with torch limited to the calling thread."""
        with one_thread(threads):
            work(blocks)

    return on_one_thread


def compute_dtype(updates: Tensor) -> torch.dtype:
    """Return the dtype to compute in: that of the updates, but at least float32."""
    return torch.promote_types(updates.dtype, torch.float32)


def norms(updates: Tensor, rows: Sequence[int]) -> list[float]:
    """Return the Euclidean norms of the given rows of updates (n, d), bit-identical for any number of threads.

    A norm is infinite only if float64 can't represent it.
    """
    parts = [[0.0] * -(-updates.shape[1] // BLOCK) for _ in rows]
    updates, rows, wide = updates.detach(), list(rows), compute_dtype(updates)
    whole = rows == list(range(len(updates)))

    def work(blocks: Sequence[slice]) -> None:
        """Compute each row's partial norm for the given blocks of coordinates."""
        for block in blocks:
            columns = updates[:, block] if whole else updates[rows, block]
            values = torch.linalg.vector_norm(columns, dim=1, dtype=wide).tolist()
            for value, column, of_row in zip(values, columns, parts, strict=True):
                of_row[block.start // BLOCK] = value if 1e-15 < value < inf else norm(column)

    in_blocks(updates, one_thread_each(work))
    return [hypot(*of_row) for of_row in parts]


def norm(x: Tensor) -> float:
    """Return the Euclidean norm of a block x (d,), without overflow or underflow of the squares."""
    value = float(torch.linalg.vector_norm(x, dtype=compute_dtype(x)))
    if 1e-15 < value < inf:
        return value
    largest = float(x.abs().max())
    if not 0 < largest < inf:
        return largest
    return largest * float(torch.linalg.vector_norm(x.to(torch.float64) / largest))


def scale_into(x: Tensor, factor: float, out: Tensor) -> None:
    """Write x times a factor in [0, 1] to `out`, without losing digits of a tiny factor."""
    if factor > SMALL:
        torch.mul(x, factor, out=out)
    else:
        torch.mul(x, factor**0.5, out=out).mul_(factor**0.5)
