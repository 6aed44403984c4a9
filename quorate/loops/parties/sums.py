"""What the parties need of their transport: sums over all of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from torch import Tensor

from quorate.loops.parties.binned import Rows
from quorate.loops.parties.noisy_counts import Counts
from quorate.programs.rounds.messages import Mean


class Summed(NamedTuple):
    """The sum of the parties' terms.

    Args:
        parties: The number of terms in it; 0 if there is no sum, and the step has no update.
        numbers: The exact part (k,), in float64 and in host memory.
        values: The rounded part (d,), if the terms have one.
        has_overflow: Whether there is no sum since a party's gradients were not finite, and all must see that.
    """

    parties: int
    numbers: Tensor | None = None
    values: Tensor | None = None
    has_overflow: bool = False


class OwnMetrics(NamedTuple):
    """A process's part of a validation.

    Args:
        values: The means over its held-out rows.
        goal: The metric of the best model, and whether it should be high.
        is_of_own_model: Whether it has validated a model that the other parties don't have.
        counted: Its rows for the metrics that are no means, in the order of their names.
        noisy: With `privacy`, the counts that may leave once they have their noise; nothing else does.
    """

    rows: int
    values: Mapping[str, float]
    goal: tuple[str, bool] | None
    is_of_own_model: bool
    counted: Sequence[Rows] = ()
    noisy: Counts | None = None


class Pooled(NamedTuple):
    """The result of a validation.

    Args:
        parties: The number of those whose held-out rows it has; `absent` is the number of those that it lacks.
        note: The model that was validated, and what has become of it, in words.
        problem: Why there is no result; "" if there is one.
    """

    parties: int = 0
    rows: int = 0
    means: Mapping[str, Mean] = {}
    absent: int = 0
    note: str = ""
    problem: str = ""


class Sums(Protocol):
    """Each call waits until the other parties have made theirs."""

    hides_weights: bool
    """Whether a sum of the weights must not be formed, since it would show the size of a party that leaves."""

    def count(self, name: str, numbers: Sequence[float]) -> Sequence[float] | None:
        """Return the number of parties, followed by the sums; None if there are too few for a sum.

        A name is counted once in a run. A party that comes later gets the same answer, without its own numbers.
        """

    def add(
        self, name: str, numbers: Tensor, values: Tensor | None, spacing: float | None, is_fault: bool, is_scaled: bool
    ) -> Summed:
        """Add up a term of the present step.

        Args:
            values: A vector (d,) that is rounded to about `spacing`, if that is given; it keeps what that leaves out.
            is_fault: Whether this party's term is not to be used.
            is_scaled: Whether a `GradScaler` expects such faults, and skips the step.
        """

    def pool(self, own: OwnMetrics) -> Pooled:
        """Return the result of a validation for the weights that the script holds, which is the same at all parties."""
