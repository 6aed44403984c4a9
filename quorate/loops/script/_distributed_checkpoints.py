"""Makes `torch.distributed.checkpoint` save a state from which any number of workers can resume.

It assumes that all processes have the same copy of whatever is not sharded, and takes each tensor from any of them. But
the workers' optimizers differ, so one worker's momentum would meet another's mean squares. It also loads only the keys
that a new optimizer has, and so would drop the clock. Its default planners are therefore changed:

- Everything is saved by the first process that has it. The first node thus writes a whole checkpoint by itself.
- The state of the program is left out, since each process has another one.
- The clock and the other numbers that a loop keeps in the optimizer's first parameter group are loaded.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from functools import wraps
from typing import Any

PROGRAM_KEY = "quorate"
"""The key of the program's state in an optimizer's first parameter group; those of other numbers begin with it."""
_PLANNERS = "torch.distributed.checkpoint.default_planner"
_GROUPS = "param_groups"


def is_in_use() -> bool:
    """Return whether anything has imported distributed checkpoints."""
    return _PLANNERS in sys.modules


def adapt_planners() -> None:
    """Change the planners for the rest of this process, if they are in use; scripts also save after their loop."""
    if not is_in_use():
        return
    planners = sys.modules[_PLANNERS]
    for planner, wrap in ((planners.DefaultSavePlanner, _wrap_saving), (planners.DefaultLoadPlanner, _wrap_loading)):
        if not hasattr(planner.set_up_planner, "is_adapted"):
            planner.set_up_planner = wrap(planner.set_up_planner)
            planner.set_up_planner.is_adapted = True


def _find_own_key(path: Sequence[Any]) -> str:
    """Return the key of a loop below which an entry of a state is; "" for any other entry."""
    for before, key in zip(path, path[2:], strict=False):
        if before == _GROUPS and str(key).startswith(PROGRAM_KEY):
            return str(key)
    return ""


def _wrap_saving(set_up: Callable[..., None]) -> Callable[..., None]:
    @wraps(set_up)
    def set_up_saving(planner: Any, *args: Any, **kwargs: Any) -> None:
        set_up(planner, *args, **kwargs)
        planner.dedup_save_to_lowest_rank = True
        for name, path in list(getattr(planner, "mappings", {}).items()):
            if _find_own_key(path) == PROGRAM_KEY:
                del planner.mappings[name], planner.state_dict[name]

    return set_up_saving


def _find_first_groups(state: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield the first parameter group of each optimizer in a state, after its path."""
    if isinstance(state, Mapping):
        if isinstance(state.get(_GROUPS), list) and state[_GROUPS]:
            yield (*path, _GROUPS, 0), state[_GROUPS][0]
            return
        for key, each in state.items():
            yield from _find_first_groups(each, (*path, str(key)))
    elif isinstance(state, list):
        for position, each in enumerate(state):
            yield from _find_first_groups(each, (*path, position))


def _expect_saved_keys(group: MutableMapping[str, Any], place: Sequence[Any], saved: Sequence[Sequence[Any]]) -> None:
    """Replace a loop's entries of a parameter group by empty ones for those that a checkpoint has."""
    for key in [each for each in group if each.startswith(PROGRAM_KEY)]:
        del group[key]
    for path in saved:
        if tuple(path[: len(place)]) == tuple(place) and _find_own_key(path) not in ("", PROGRAM_KEY):
            *parents, name = path[len(place) :]
            table = group
            for each in parents:
                table = table.setdefault(each, {})
            table[name] = None


def _wrap_loading(set_up: Callable[..., None]) -> Callable[..., None]:
    @wraps(set_up)
    def set_up_loading(planner: Any, state_dict: Any, metadata: Any = None, *args: Any, **kwargs: Any) -> None:
        saved = list((getattr(metadata, "planner_data", None) or {}).values())
        for place, group in _find_first_groups(state_dict):
            _expect_saved_keys(group, place, saved)
        set_up(planner, state_dict, metadata, *args, **kwargs)

    return set_up_loading
