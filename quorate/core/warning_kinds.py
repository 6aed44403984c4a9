"""The three things that a warning may concern. The text of each warning has one of these types.

No warning admits a wrong result. If the right result can be computed, Quorate computes it. If the user must decide, it
raises a `QuorateError` that names the cause and the line to add, where possible before it trains or spends anything.
"""

from __future__ import annotations

import warnings

from quorate.core.errors import QuorateWarning
from quorate.core.log import Problem


class SpeedLimit(Problem):
    """The job takes longer than it could, and has the same result."""

    __slots__ = ()


class Expense(Problem):
    """The job spends or loses something other than time, and each number that it reports is still right.

    Examples are bytes, memory, a privacy budget, the steps that a failure has undone, and a line in a tracker.
    """

    __slots__ = ()


class DataLimit(Problem):
    """The data limit what the result can tell, and no setting could mend that.

    That includes what an earlier release has stored, since a stored run keeps the rules with which it was made.
    """

    __slots__ = ()


type WarningText = SpeedLimit | Expense | DataLimit


def issue_warning(text: WarningText, stacklevel: int = 1) -> None:
    """Issue a `QuorateWarning`; `stacklevel` counts from the caller, as for `warnings.warn`."""
    warnings.warn(QuorateWarning(str(text)), stacklevel=stacklevel + 1)
