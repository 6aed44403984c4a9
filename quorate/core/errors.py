"""Errors that a user can correct: they are printed as one message, without a traceback.

QuorateError
    RecipeError             the recipe or a command-line value is wrong
        Incompatible        two components of a recipe can't work together (`quorate.core.messages`)
    DataError               a data file is missing or damaged
        MissingFile         the data folder does not hold it
    RunError                a run has stopped
        Departed            a worker has failed (`quorate.core.node`)
        Stopped             it was stopped from outside
    Diverged                a loss or an update is not finite
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Self

from quorate.core.terminal import escape_controls, escape_line, escape_paragraph


class QuorateError(Exception):
    """An error that a user can correct; the message says what is wrong, where, and what is accepted.

    Args:
        problem: one sentence in the user's words, with the given value.
        hint: what to type instead; printed on a line of its own.
    """

    public_problem: str | None = None
    """The text that a client sends to its server instead of `problem`, which may quote the client's data."""
    _public_text: str | None = None

    def __init__(self, problem: str, hint: str | None = None) -> None:
        self.problem, self.hint = problem, hint
        super().__init__(problem if hint is None else f"{problem}\nhint: {hint}")

    def __str__(self) -> str:
        """Return the problem and the hint, with control characters escaped."""
        return escape_controls(super().__str__())

    def _declare_public(self, problem: str | None = None, *, remedy: str | None = None) -> Self:
        """Declare what the server of a protected run may learn of this error, and return the error.

        Both texts must be built only from settings and from the server's messages; see `describe_publicly`.

        Args:
            problem: The text that is sent; None: the error's own `problem`, without its hint.
            remedy: What the server's operator can do.
        """
        self._public_text = problem or self.problem
        if remedy is not None:
            self._public_text += f"; {remedy}"
        return self


def format_error(error: QuorateError) -> str:
    """Format an error as commands print it, escaped so that no line of its text can pose as a separate message."""
    problem = escape_controls(error.problem)
    text = str(error).replace(problem, escape_paragraph(problem), 1)
    return escape_controls("\n".join([f"error: {text}", *getattr(error, "__notes__", [])]))


class QuorateWarning(UserWarning):
    """A warning about the user's input or code; commands print only its message."""

    def __str__(self) -> str:
        """Return the message with control characters escaped."""
        return escape_controls(super().__str__())


class RecipeError(QuorateError):
    """The recipe, or a value given on the command line, is wrong."""


class DataError(QuorateError):
    """A data file or folder is missing, cut short, too large, or not of the stated format."""


class MissingFile(DataError):
    """A file is not in the data folder, or no data folder was given."""


class RunError(QuorateError):
    """A run has stopped: the message names the rank and the step; checkpoints are kept."""


class Forbidden(RunError):
    """A rule forbids the request, so retrying is pointless."""


class Stopped(RunError):
    """A run was stopped from outside, and can be resumed."""


NOT_FINITE = "lower the learning rate, and look for NaN or huge values in the data"
"""The hint for errors about non-finite losses and updates."""


class Diverged(QuorateError):
    """A loss or an update is NaN or infinite. An error that adds the rank or the round has this one as its cause."""

    def __init__(self, problem: str, hint: str | None = NOT_FINITE) -> None:
        super().__init__(problem, hint)


class _RunDiverged(Diverged, RunError):
    """An update that is not finite has stopped the run."""


def suggest_unquoted(key: str, value: object) -> str | None:
    """Return `key = value` as a hint for a number that was written in quotation marks; None for anything else."""
    number = isinstance(value, str) and re.fullmatch(r"[-+]?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?", value)
    return f"{key} = {value}" if number else None


def nearest(given: str, known: Iterable[str]) -> str | None:
    """Return the known name that is closest to the given one, or the only one with it as a prefix; else None."""
    names, typed = {name.lower(): name for name in sorted(known)}, given.lower().replace("-", "_")
    close = difflib.get_close_matches(typed, names, n=1, cutoff=0.6)
    longer = [name for name in names if name.startswith(f"{typed}_")]
    return names[close[0]] if close else names[longer[0]] if len(longer) == 1 else None


def nearest_file(given: Path, known: Iterable[str]) -> str | None:
    """Return "did you mean `x`?" if a folder has a file whose name is close to the given one."""
    stems = {Path(name).stem: name for name in sorted(known)}
    close = difflib.get_close_matches(given.stem, stems, n=1, cutoff=0.7)
    return f"did you mean `{given.with_name(stems[close[0]])}`?" if close else None


def suggestion(given: str, known: Iterable[str]) -> str:
    """Return "did you mean `x`?" if a known name is close to the given one, else the list of known names."""
    names = sorted(known)
    if close := nearest(given, names):
        return f"did you mean `{escape_line(close)}`?"
    return "known: " + ", ".join(f"`{escape_line(name)}`" for name in names) if names else "nothing is accepted here"
