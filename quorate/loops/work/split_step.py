"""`quorate.split_step`: lets the workers divide the micro-batches of an inner loop."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Any

from quorate.loops.work.items import is_sequence
from quorate.loops.work.work import OPEN
from quorate.loops.work.wrappers import find_first_count


def split_step[Item](micro_batches: Iterable[Item]) -> Iterable[Item]:
    """Divide the micro-batches of one step among the workers, in an iteration of `quorate.split_work`.

    Use it if a loop within the iteration accumulates the gradients, and the step follows that loop. The loop runs all
    its iterations, but a worker computes only its share of the items, and repeats these in the others. A loop whose
    own iterations are the micro-batches needs no such call. Outside `split_work`, and in a single process, the
    function returns its argument.

    Args:
        micro_batches: A `range`, a list or another iterable with one item for each backward pass.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(64, 1)
        >>> optimizer = torch.optim.AdamW(model.parameters())
        >>> calls = []
        >>> hook = model.register_forward_hook(lambda *_: calls.append(None))
        >>> with quorate.distributed(model, optimizer, divide=True):
        ...     for step in quorate.split_work(range(10)):
        ...         optimizer.zero_grad()
        ...         for _ in quorate.split_step(range(8)):
        ...             (model(torch.randn(64)).square() / 8).backward()
        ...         optimizer.step()
        >>> len(calls) < 60  # of one machine's 80
        True
    """
    work = OPEN.get()[-1] if OPEN.get() else None
    if work is None or work.passes is None or not work.script.clock.is_running or work.is_validation():
        return micro_batches
    items: Any = micro_batches if is_sequence(micro_batches) else list(micro_batches)
    return _keep_counts(micro_batches, items, work.passes.divider.split_inner_loop(items))


def _keep_counts(given: Iterable[Any], items: Sequence[Any], held: Generator[Any]) -> Iterator[Any]:
    """Yield the held items, but each iteration's own count."""
    with closing(held):
        for item, own in zip(held, items, strict=True):
            if find_first_count(given) is not None:
                yield own
            else:
                yield (own[0], item[1]) if isinstance(given, enumerate) else item
