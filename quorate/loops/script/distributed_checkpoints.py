"""Makes `torch.distributed.checkpoint` save and load a loop's entries of an optimizer's first parameter group.

`Optimizer.load_state_dict` keeps the keys of a group that it does not know. But these loaders first ask the optimizer
for its state, and then fill in only the keys of that template. They would drop the clock if the optimizer has none
yet, and fail if it has one that the checkpoint lacks. So our entries are taken out of each template, and what the
checkpoint has is put in. Scripts load before their loop, so `import quorate` arranges that. It changes nothing for a
state without our entries.

The default planner for saving assumes that all processes have the same copy of whatever is not sharded, and takes each
tensor from any of them. But the workers' optimizers differ, so one worker's momentum would meet another's mean squares.
Once a loop has begun, everything is therefore saved by the first process that has it, and the first node writes a whole
checkpoint by itself. The state of the program is left out if it is one process's own.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import ExitStack
from contextvars import ContextVar
from functools import cache, partial, wraps
from types import ModuleType
from typing import Any

import torch

from quorate.core.after_import import call_after_import
from quorate.core.library_versions import require_attributes
from quorate.core.torch_internals import (
    CHECKPOINTER_MODULE,
    CHECKPOINTER_PROCESS,
    CREATE_OPTIMIZER_STATE,
    LOAD_OPTIMIZER_STATE,
)
from quorate.loops.script.hooks import replace_attributes

PROGRAM_KEY = "quorate"
"""The key of the program's state in an optimizer's first parameter group."""
CLOCK_KEY = "quorate_clock"
BATCHES_KEY = "quorate_batches"
"""The key of the batches that a framework's worker has had in its epoch."""
COMMON = "common"
"""In place of the ranks, in the header of a program's state that all processes have in common."""
OF_RANK_ZERO = "is_of_rank_zero"
"""The key that marks a program's state whose tensors only rank 0 has."""
IS_MAKING_TEMPLATE = ContextVar("is_making_template", default=False)
"""Whether PyTorch steps an optimizer with a rate of 0, only so that it creates its state."""

_NUMBER_KEYS = (CLOCK_KEY, BATCHES_KEY)
_KEYS = (PROGRAM_KEY, *_NUMBER_KEYS)
_PACKED_KEY = "quorate_packed"  # all entries as one text, for which each rank's template has a place
_PLANNERS = "torch.distributed.checkpoint.default_planner"
_STATE_DICTS = "torch.distributed.checkpoint.state_dict"
_GROUPS = "param_groups"


@cache
def adapt_loading() -> None:
    """Change the loaders for the rest of this process."""
    call_after_import(_PLANNERS, lambda module: _wrap(module.DefaultLoadPlanner, "set_up_planner", _set_up_loading))
    call_after_import(_STATE_DICTS, _adapt_state_dicts)


@cache
def adapt_saving() -> None:
    """Change the planner for the rest of this process, since scripts also save after their loop."""
    call_after_import(_PLANNERS, lambda module: _wrap(module.DefaultSavePlanner, "set_up_planner", _set_up_saving))
    call_after_import(CHECKPOINTER_MODULE, _adapt_checkpointer)


def _adapt_checkpointer(module: ModuleType) -> None:
    require_attributes("torch", module, CHECKPOINTER_PROCESS)
    _wrap(getattr(module, CHECKPOINTER_PROCESS), "save", _save_in_process)


def _save_in_process(save: Callable[..., Any], *args: Any, planner: Any = None, **kwargs: Any) -> Any:
    return save(*args, planner=_SentPlanner(planner), **kwargs)


class _SentPlanner:
    """Unpickles as a planner, or as None, and calls `adapt_saving` in the checkpointer process of `async_save`."""

    def __init__(self, planner: Any) -> None:
        self._planner = planner

    def __reduce__(self) -> tuple[Any, ...]:
        return _receive_planner, (self._planner,)


def _receive_planner(planner: Any) -> Any:
    adapt_saving()
    return planner


def _adapt_state_dicts(module: ModuleType) -> None:
    _wrap(module, CREATE_OPTIMIZER_STATE, _make_template)
    _wrap(module, LOAD_OPTIMIZER_STATE, _load_optimizers)


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function by one that gets it as its first argument."""
    require_attributes("torch", owner, name)
    function = getattr(owner, name)
    setattr(owner, name, wraps(function)(lambda *args, **kwargs: wrapper(function, *args, **kwargs)))


def _locate_entry(path: Sequence[Any]) -> tuple[int, str]:
    """Return the place and the key of the loop's entry on a path into a state; (0, "") if there is none."""
    for place, name in enumerate(map(str, path)):
        key = name.rpartition(".")[2]
        is_nested = place >= 2 and path[place - 2] == _GROUPS and name == key
        is_flattened = name.startswith(f"{_GROUPS}.")  # by `flatten_optimizer_state_dict`
        if key in _KEYS and (is_nested or is_flattened):
            return place, key
    return 0, ""


def _set_up_saving(set_up: Callable[..., None], planner: Any, *args: Any, **kwargs: Any) -> None:
    set_up(planner, *args, **kwargs)
    require_attributes("torch", planner, "dedup_save_to_lowest_rank")
    planner.dedup_save_to_lowest_rank = True
    paths = getattr(planner, "mappings", {})
    kept: dict[str, tuple[Any, ...]] = {}  # one place for each state, which flattening repeats for each parameter
    for name, path in list(paths.items()):
        place, key = _locate_entry(path)
        if key != PROGRAM_KEY:
            continue
        entry = tuple(path[: place + 1])
        if path[place + 1] == "header" and COMMON in json.loads(planner.state_dict[name])["ranks"]:
            kept.setdefault(planner.state_dict[name], entry)  # a header comes before its tensors
        if entry not in kept.values():
            del paths[name], planner.state_dict[name]


def _list_tables(state: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield each dictionary within a state, after its path; the caller may delete its keys."""
    if isinstance(state, MutableMapping):
        yield path, state
        for key, each in state.items():
            yield from _list_tables(each, (*path, str(key)))
    elif isinstance(state, list):
        for position, each in enumerate(state):
            yield from _list_tables(each, (*path, position))


def _set_up_loading(
    set_up: Callable[..., None], planner: Any, state_dict: Any, metadata: Any = None, *args: Any, **kwargs: Any
) -> None:
    """Replace the loop's entries of a template by empty ones for those that the checkpoint has."""
    tables = {}
    for path, table in _list_tables(state_dict):
        tables[path] = table
        for key in [each for each in table if _locate_entry((*path, each))[1]]:
            del table[key]
    for name, path in (getattr(metadata, "planner_data", None) or {}).items():
        place, key = _locate_entry(path)
        table = tables.get(tuple(path[:place]))
        if key and table is not None:
            for each in path[place:-1]:
                table = table.setdefault(each, {})
            table[path[-1]] = _allocate(metadata.state_dict_metadata.get(name))
    set_up(planner, state_dict, metadata, *args, **kwargs)


def _allocate(stored: Any) -> Any:
    """Return the place into which a stored value is loaded: a tensor for a tensor, and otherwise None."""
    if not hasattr(stored, "properties"):
        return None
    return torch.empty(stored.size, dtype=stored.properties.dtype, device="cpu")


def _make_template(make: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    token = IS_MAKING_TEMPLATE.set(True)
    try:
        make(*args, **kwargs)
    finally:
        IS_MAKING_TEMPLATE.reset(token)


def _remove_entries(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: each for key, each in group.items() if key not in _KEYS}


def _change_groups(state: Any, change: Callable[[Mapping[str, Any]], dict[str, Any]]) -> Any:
    if _GROUPS not in state:
        return state
    return {**state, _GROUPS: list(map(change, state[_GROUPS]))}


class _PackedEntries:
    """Carries the entries through the loader of a full state dict, which copies only the keys of its template."""

    def __init__(self, is_broadcast: bool) -> None:
        self._is_broadcast = is_broadcast
        self._tensors: dict[str, Any] = {}  # of the programs' states, by their headers

    def pack(self, group: Mapping[str, Any]) -> dict[str, Any]:
        """Return a group that has one text in place of the entries."""
        entries = {key: group[key] for key in _NUMBER_KEYS if key in group}
        if PROGRAM_KEY in group:
            header = group[PROGRAM_KEY]["header"]
            entries[PROGRAM_KEY] = {"header": header, OF_RANK_ZERO: self._is_broadcast}
            self._tensors[header] = group[PROGRAM_KEY].get("tensors", {})
        return _remove_entries(group) | {_PACKED_KEY: json.dumps(entries)}

    def unpack(self, group: dict[str, Any]) -> None:
        """Undo that in place."""
        group.update(json.loads(group.pop(_PACKED_KEY, "{}")))
        if OF_RANK_ZERO in group.get(PROGRAM_KEY, ()):
            group[PROGRAM_KEY].setdefault("tensors", self._tensors.get(group[PROGRAM_KEY]["header"], {}))


def _read_flattened(state: Mapping[str, Any], optimizer: Any, info: Any) -> dict[str, Any]:
    """Return the entries in a flattened state, which repeats them for each of its parameters."""
    first = optimizer.param_groups[0]["params"][:1]
    names = [name for each in first for name in info.fqn_param_mapping[each]]
    found = {key: state.get(f"{_GROUPS}.{name}.{key}") for name in names for key in _KEYS}
    return {key: each for key, each in found.items() if each is not None}


def _load_optimizers(load: Callable[..., None], model: Any, optimizers: Any, state_dict: Any, info: Any) -> None:
    """Run the loader of `set_state_dict`, and give each optimizer the entries that it would drop or fail at."""
    if not info.handle_optim:
        return
    state_dict = state_dict or {}  # Accelerate passes None on the ranks that receive a broadcast
    packed = _PackedEntries(info.broadcast_from_rank0)

    def get_template(get_state: Callable[[], Any]) -> Any:
        return _change_groups(get_state(), lambda group: packed.pack(_remove_entries(group)))

    def load_one(load_state: Callable[..., None], flattened: Mapping[str, Any], state_dict: Any) -> None:
        state = _change_groups(state_dict, dict)
        for group in state[_GROUPS]:
            packed.unpack(group)
        state[_GROUPS][0].update(flattened)
        load_state(state_dict=state)

    with ExitStack() as stack:
        for optimizer in optimizers:
            for key in _KEYS:  # those of an earlier loop, which any load replaces
                optimizer.param_groups[0].pop(key, None)
            flattened = _read_flattened(state_dict, optimizer, info)
            methods = {
                "state_dict": partial(get_template, optimizer.state_dict),
                "load_state_dict": partial(load_one, optimizer.load_state_dict, flattened),
            }
            stack.enter_context(replace_attributes(optimizer, **methods))
        load(model, optimizers, _change_groups(state_dict, packed.pack) if info.full_state_dict else state_dict, info)
