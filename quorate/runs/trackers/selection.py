"""Selects the trackers of this process, and attaches them to its runs."""

from __future__ import annotations

import datetime
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path

from quorate.core import extras, registry
from quorate.core.errors import RecipeError, Stopped, suggestion
from quorate.core.warning_kinds import Expense, issue_warning
from quorate.runs.trackers import LIBRARIES, Status, Tracker

Track = str | Tracker | Sequence[str | Tracker] | None
"""Trackers: "mlflow", "wandb", `file.py:Class`, or a `Tracker`; several in a list, or separated by commas."""


@dataclass
class _Selection:
    """The trackers that runs are sent to.

    Args:
        trackers: Each tracker's name, with a function that returns it for a run.
        group: The name of the sweep or comparison, if the runs are part of one.
    """

    trackers: list[tuple[str, Callable[[], Tracker]]] = field(default_factory=list)
    group: str | None = None


_SELECTION: ContextVar[_Selection | None] = ContextVar("trackers", default=None)


def find_trackers(track: Track) -> list[tuple[str, Callable[[], Tracker]]]:
    """Return the name of each tracker, with a function that returns it for a run.

    Raises:
        RecipeError: If a tracker is unknown, or its library is not installed.
    """
    given = [] if track is None else list(track) if isinstance(track, list | tuple) else [track]
    items: list[object] = []
    for each in given:
        names = [name.strip() for name in each.split(",") if name.strip()] if isinstance(each, str) else [each]
        items += [name for name in names if name not in items]
    return [_find_tracker(each) for each in items]


def _find_tracker(given: object) -> tuple[str, Callable[[], Tracker]]:
    """Resolve a tracker instance, library name or import path to a name and a factory of the tracker."""
    if isinstance(given, Tracker):
        return type(given).__name__, lambda: given
    if not isinstance(given, str):
        raise RecipeError(
            f"`track` takes names and instances of `quorate.Tracker`, got {given!r}", 'track="mlflow", or MyTracker()'
        )
    if ":" in given:
        found = registry.attribute("tracker", given, None)
        if not (inspect.isclass(found) and issubclass(found, Tracker)) or inspect.isabstract(found):
            raise RecipeError(f"tracker `{given}` is not a subclass of `quorate.Tracker` with a method `log`")
        try:
            made = found()
        except Exception as error:
            raise registry.failure(f"tracker `{given}` can't be created", error) from error
        return given, lambda: made
    if given == "tensorboard":
        raise RecipeError("every run writes TensorBoard events without being asked", "tensorboard --logdir runs")
    if given not in LIBRARIES:
        raise RecipeError(f"unknown tracker `{given}`", suggestion(given, LIBRARIES))
    extras.require(f"runs that are tracked by {LIBRARIES[given]}", given)
    return given, lambda: registry.load_component(__package__, given)()


@contextmanager
def use_trackers(track: Track, study: str | None = None) -> Iterator[None]:
    """Send the runs that are carried out in this context to trackers.

    Args:
        track: The trackers; None keeps those of an enclosing context.
        study: The kind of study that the runs belong to, such as "sweep"; they then share a group.

    Raises:
        RecipeError: If a tracker is unknown, or its library is not installed.
    """
    group = study and f"{study}-{datetime.datetime.now(datetime.UTC):%Y%m%d-%H%M%S}"
    token = _SELECTION.set(_SELECTION.get() if track is None else _Selection(find_trackers(track), group))
    try:
        yield
    finally:
        _SELECTION.reset(token)


def warn_if_untracked(folder: Path) -> None:
    """Warn if a run that trackers have received is resumed without any."""
    from quorate.runs.trackers.sent import list_trackers

    if not (_SELECTION.get() or _Selection()).trackers and (names := list_trackers(folder)):
        text = f"this run was tracked by {', '.join(names)}, but continues without: resuming needs --track, or `track=`"
        issue_warning(Expense(text), stacklevel=3)


@contextmanager
def track_run(folder: Path) -> Iterator[None]:
    """Send a run to the selected trackers while it is carried out, by this process or by others."""
    with _follow(_SELECTION.get() or _Selection(), folder, "finished"), use_trackers([]):
        yield


def send_run(folder: Path, status: Status = "finished") -> None:
    """Send a finished or stopped run's metrics that the selected trackers have not received yet."""
    with _follow(_SELECTION.get() or _Selection(), folder, status):
        pass


@contextmanager
def _follow(selection: _Selection, folder: Path, status: Status) -> Iterator[None]:
    """Send a run folder's metrics to the trackers while the context lasts, then end their runs with a status."""
    if not selection.trackers:
        yield
        return
    from quorate.runs.trackers.follower import Follower

    followers = [Follower(name, make, folder, selection.group) for name, make in selection.trackers]
    try:
        for follower in followers:
            follower.start()
        yield
    except BaseException as error:
        status = "killed" if isinstance(error, Stopped) or not isinstance(error, Exception) else "failed"
        raise
    finally:
        for follower in followers:
            follower.end(status)
        pairs = zip(selection.trackers, [follower.wait() for follower in followers], strict=True)
        if selection.group is not None:  # so that a tracker that is down does not delay each further run
            selection.trackers = [tracker for tracker, is_complete in pairs if is_complete]
