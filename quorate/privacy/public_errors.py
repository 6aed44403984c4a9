"""Decides what a server may learn of the error of a client whose data are protected.

The text of an error is private unless it is declared public, since any text may quote the data: that of PyTorch, that
of the user's code, and a hint that is computed from an update. There are two declarations: `_declare_public` for one
error, and `_PUBLIC_CLASSES` for refusals. Of every other error, the server learns the kind and a fixed remedy.
"""

from __future__ import annotations

import traceback
from pathlib import Path

import torch

from quorate.core.errors import NOT_FINITE, DataError, Diverged, Forbidden, MissingFile, QuorateError, RecipeError
from quorate.privacy.differential.budget import BudgetSpent
from quorate.privacy.secure_aggregation import Refused
from quorate.tasks.data_gate import DataRefused
from quorate.training.task_errors import TaskError

_PACKAGE = Path(__file__).parents[1]
_PUBLIC_CLASSES = (Forbidden, DataRefused, Refused)
"""Errors whose `problem` is built only from settings, keys and the server's messages; their hints stay private."""
_KINDS = (
    (Diverged, f"a loss or an update is not finite; {NOT_FINITE}"),
    (
        BudgetSpent,
        "the next round would exceed its privacy budget; raise `max_epsilon` in [privacy], or add more noise",
    ),
    (TaskError, "the model, its loss or the training function has failed"),
    (MissingFile, "a file is missing"),
    (DataError, "its data don't fit the recipe"),
    (RecipeError, "a setting of the recipe doesn't fit its data or its installation"),
    (QuorateError, "an error has occurred"),
)


def describe_publicly(error: QuorateError, party: str = "client", about: str = "") -> str:
    """Return the declared text of an error, or else its kind and where to find the whole text.

    Args:
        party: The word for the sender, such as "worker".
        about: Public names that the error concerns, which follow its kind.
    """
    where = f"the {party}'s log has the details"
    if not _is_raised_by_user(error):
        if error._public_text is not None:
            return f"{error._public_text}; {where}"
        if isinstance(error, _PUBLIC_CLASSES):
            return error.problem
    kind = next(text for each, text in _KINDS if isinstance(error, each))
    names = ", ".join(filter(None, [about, _name_exception(error)]))
    if names:
        kind += f" ({names})"
    return f"{kind}; {where}"


def _is_raised_by_user(error: QuorateError) -> bool:
    """Return whether code outside Quorate has raised an error; such code may put data into an error of any class."""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(files) and not Path(files[-1]).is_relative_to(_PACKAGE)


def _name_exception(error: QuorateError) -> str:
    """Return the nearest built-in class of the exception behind an error; "" if there is none."""
    cause = error.__cause__
    if cause is None or isinstance(cause, QuorateError):
        return ""
    if isinstance(cause, torch.OutOfMemoryError):
        return "OutOfMemoryError"
    return next(each.__name__ for each in type(cause).__mro__ if each.__module__ == "builtins")
