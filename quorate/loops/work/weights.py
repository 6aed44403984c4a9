"""`quorate.iteration_weight`, by which a script learns of the iterations that `quorate.split_work` skips."""

from __future__ import annotations

import sys
from collections.abc import Hashable
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass
class Weight:
    """The weight of a loop's present iteration.

    Args:
        pending: The skipped steps that will count for the next one, also in another pass.
        reads: The script's calls of `iteration_weight`.
        micro_batches: Those of its step that the iteration stands for.
        callers: The places in the script that have read the weight in this iteration.
        of_micro_batches: Those that also read it in iterations without a step, and so count micro-batches.
    """

    value: int = 1
    pending: int = 0
    reads: int = 0
    micro_batches: int = 1
    callers: set[Hashable] = field(default_factory=set)
    of_micro_batches: set[Hashable] = field(default_factory=set)

    @property
    def was_read(self) -> bool:
        """Whether the script has called `iteration_weight`."""
        return self.reads > 0


CURRENT: ContextVar[Weight | None] = ContextVar("weight", default=None)


def iteration_weight() -> int:
    """Return the number of one machine's iterations that the present one of `quorate.split_work` stands for.

    These are itself and those that were skipped just before it, so the weights of a pass add up to its length. Multiply
    what the loop adds to its own counters and sums by this weight, and repeat the update of a moving average as often.
    With gradient accumulation, a call in each iteration also counts the micro-batches that other workers have computed.
    A call that only runs with `optimizer.step()` counts steps. Outside a pass, and in a single process, the weight
    is 1.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(64, 1)
        >>> optimizer = torch.optim.AdamW(model.parameters())
        >>> seen = 0
        >>> with quorate.distributed(model, optimizer):
        ...     for batch in quorate.split_work(torch.arange(40 * 64.0).sin().view(40, 64)):
        ...         optimizer.zero_grad()
        ...         model(batch).square().backward()
        ...         optimizer.step()
        ...         seen += quorate.iteration_weight()
        >>> seen
        40
    """
    weight = CURRENT.get()
    if weight is None:
        return 1
    weight.reads += 1
    frame = sys._getframe(1)
    caller = (frame.f_code, frame.f_lasti)
    weight.callers.add(caller)
    return weight.value * (weight.micro_batches if caller in weight.of_micro_batches else 1)
