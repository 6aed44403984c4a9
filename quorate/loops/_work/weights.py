"""`quorate.iteration_weight`, by which a script learns of the iterations that `quorate.split_work` skips."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass


@dataclass
class Weight:
    """The weight of a loop's present iteration.

    Args:
        pending: The skipped steps that will count for the next one, also in another pass.
        reads: The script's calls of `iteration_weight`.
    """

    value: int = 1
    pending: int = 0
    reads: int = 0

    @property
    def was_read(self) -> bool:
        """Whether the script has called `iteration_weight`."""
        return self.reads > 0


CURRENT: ContextVar[Weight | None] = ContextVar("weight", default=None)


def iteration_weight() -> int:
    """Return the number of one machine's iterations that the present one of `quorate.split_work` stands for.

    These are itself and those that were skipped just before it, so the weights of a pass add up to its length. Multiply
    what the loop adds to its own counters and sums by this weight, and repeat the update of a moving average as often.
    With gradient accumulation, all iterations of a step have that step's weight. Outside a pass, and in a single
    process, the weight is 1.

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
    return weight.value
