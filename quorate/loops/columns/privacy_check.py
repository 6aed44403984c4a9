"""Keeps a training with `privacy` from using columns that were prepared without it."""

from __future__ import annotations

from dataclasses import dataclass

from quorate.core.errors import RunError
from quorate.loops.columns.request import Request


@dataclass
class _Use:
    request: Request | None = None
    is_loaded: bool = False


_LATEST = _Use()  # so a script can still train a baseline of its own first


def note_use(request: Request, is_loaded: bool) -> None:
    """Remember the columns that this process has last prepared, loaded, or encoded rows with."""
    _LATEST.request = request
    _LATEST.is_loaded = is_loaded


def make_exact_error() -> RunError:
    """Return the error for a run whose parties have exchanged exact statistics."""
    return RunError(
        "`prepare_columns` was called without `privacy` in this run, so the server and all parties have got exact means"
        " and counts, which epsilon can't cover",
        "pass the same `privacy` to `prepare_columns`, start the server with another --out, and start the scripts anew",
    )


def require_private_inputs() -> None:
    """Raise a `RunError` if exact statistics of the parties' rows scale the inputs.

    Each row's input then depends on all other rows, so that clipping does not bound what one of them changes.
    """
    request = _LATEST.request
    if request is None or request.privacy is not None:
        return
    if _LATEST.is_loaded and request.workers == 1:  # the way to use statistics of public data
        return
    raise RunError(
        "the columns come from `prepare_columns` without `privacy`, so the model would depend on their exact means and"
        " counts, which epsilon can't cover",
        "pass the same `privacy`, `federation` and `workers` to `prepare_columns`; if its table is public, `save` the"
        " result, and use `PreparedColumns.load` here",
    )
