"""`quorate.split_step`: lets the workers divide the micro-batches of an inner loop."""

from __future__ import annotations

from collections.abc import Iterable

from quorate.loops.work.items import is_sequence
from quorate.loops.work.work import OPEN


def split_step[Item](micro_batches: Iterable[Item]) -> Iterable[Item]:
    """Divide the micro-batches of one step among the workers, in an iteration of `quorate.split_work`.

    Use it if a loop within the iteration accumulates the gradients, and the step follows that loop. A worker then gets
    only its share of the items, and each `backward()` counts for the missing ones, too. A loop whose own iterations are
    the micro-batches needs no such call. A sum over the inner loop has only this worker's share, so divide it by its
    own count. Outside `split_work`, and in a single process, the function returns its argument.

    Args:
        micro_batches: A `range`, a list or another iterable with one item for each backward pass.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(64, 1)
        >>> optimizer = torch.optim.AdamW(model.parameters())
        >>> with quorate.distributed(model, optimizer, divide=True):
        ...     for step in quorate.split_work(range(10)):
        ...         optimizer.zero_grad()
        ...         computed = 0
        ...         for _ in quorate.split_step(range(8)):
        ...             (model(torch.randn(64)).square() / 8).backward()
        ...             computed += 1
        ...         optimizer.step()
        >>> computed
        4
    """
    work = OPEN.get()[-1] if OPEN.get() else None
    if work is None or work.passes is None or not work.script.clock.is_running or work.is_validation():
        return micro_batches
    items = micro_batches if is_sequence(micro_batches) else list(micro_batches)
    return work.passes.divider.split_inner_loop(items)  # type: ignore[arg-type]
