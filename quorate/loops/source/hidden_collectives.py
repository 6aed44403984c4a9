"""Finds a script's functions that run in an ordinary iteration, and may make a collective call in a later one.

A logger that reduces its values at every 20th call is an example. Its counter would fall behind in a process that
leaves out iterations, so the processes would miss each other.
"""

from __future__ import annotations

import cProfile
import inspect
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torch.distributed import distributed_c10d

from quorate.core.library_files import is_library_file


def _list_collectives() -> set[str]:
    """Return the names of the collective calls of the installed PyTorch, which all take a group and wait for it."""
    names = {"gather_for_metrics", "wait_for_everyone", "monitored_barrier"}  # the first two are Accelerate's
    for name in distributed_c10d.__all__:
        function: Any = getattr(distributed_c10d, name, None)
        is_function = type(function) is FunctionType
        if is_function and ("async_op" in inspect.signature(function).parameters or "object" in name):
            names.add(name)
    return names


_AMBIGUOUS = frozenset({"reduce", "gather", "scatter"})  # which count only beside one of the next names
_OWNERS = frozenset({"dist", "distributed", "accelerator", "fabric"})
_COLLECTIVES = frozenset(_list_collectives() - _AMBIGUOUS)


class CallWatch:
    """Records which functions run. A profiler in C does that, since `torch.compile` would trace one in Python."""

    def __init__(self) -> None:
        self._profile = cProfile.Profile(builtins=False)
        self._is_running = False

    def start(self) -> None:
        """Begin to record, unless the script is being profiled."""
        if sys.getprofile() is None:
            with suppress(ValueError):  # which is how Python tells of another profiler
                self._profile.enable()
                self._is_running = True

    def stop(self) -> None:
        """End the recording."""
        if self._is_running:
            self._profile.disable()
            self._is_running = False

    def find_suspect(self) -> str:
        """Return the name of a recorded function of the script from which a collective call can be reached, or ""."""
        codes = [each.code for each in self._profile.getstats() if isinstance(each.code, CodeType)]
        own = [each for each in codes if not is_library_file(each.co_filename)]
        spaces = [vars(each) for each in list(sys.modules.values()) if type(each) is ModuleType]
        by_file = {each.get("__file__"): each for each in spaces}
        suspects = [each for each in own if _reaches_collective(each, by_file.get(each.co_filename, {}), set())]
        return min((each.co_qualname for each in suspects), default="")


def _reaches_collective(code: CodeType, namespace: Mapping[str, Any], seen: set[CodeType]) -> bool:
    if code in seen or is_library_file(code.co_filename):
        return False
    seen.add(code)
    names = {*code.co_names, *code.co_freevars, *code.co_varnames}
    if _COLLECTIVES.intersection(code.co_names) or (names & _AMBIGUOUS and names & _OWNERS):
        return True
    return any(_reaches_collective(each.__code__, each.__globals__, seen) for each in _list_named(code, namespace))


def _list_named(code: CodeType, namespace: Mapping[str, Any]) -> Iterator[FunctionType]:
    """Yield the functions that a code names: global ones, and those of its own class or of a module that it names."""
    spaces = [namespace]
    for name in (code.co_qualname.partition(".")[0], *code.co_names):
        owner = namespace.get(name)
        if isinstance(owner, ModuleType):
            spaces.append(vars(owner))
        elif isinstance(owner, type):
            spaces += map(vars, owner.__mro__)
    for space in spaces:
        for each in map(space.get, code.co_names):
            if isinstance(each, FunctionType | staticmethod) and isinstance(inspect.unwrap(each), FunctionType):
                yield inspect.unwrap(each)
