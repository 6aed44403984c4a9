"""Records a script's calls of a few objects, such as a scheduler of its own class, so that they can be repeated.

The methods are replaced in the objects' classes. An attribute of an object would end up in its `state_dict`.
"""

from __future__ import annotations

import inspect
import threading
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import wraps
from types import FunctionType
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from quorate.loops.script.clock import Clock
from quorate.loops.script.hooks import replace_attributes

_RECORDERS: dict[int, Recorder] = {}  # by thread
_USERS: Counter[tuple[type, str]] = Counter()
_PATCHES: dict[tuple[type, str], ExitStack] = {}


class Call(NamedTuple):
    """A call of a method; its object is the first argument.

    Args:
        is_context: Whether it returns a context manager, within which the script calls its other schedulers.
        changed: The attributes of its object whose numbers it has changed.
    """

    function: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    is_context: bool = False
    changed: Collection[str] = ()

    @property
    def key(self) -> Hashable:
        """A value that is equal for calls with the same arguments, as long as both calls are kept."""
        values = (*self.args, *self.kwargs.values())
        return self.function, *(each if isinstance(each, int | float | str) else (id(each),) for each in values)

    def repeat(self) -> Any:
        """Make the call again."""
        return self.function(*self.args, **self.kwargs)


@contextmanager
def _patch(kind: type, name: str) -> Iterator[None]:
    """Show the calls of a method to the recorder of the calling thread."""
    if not _USERS[kind, name]:
        function = inspect.getattr_static(kind, name)

        @wraps(function)
        def record(*args: Any, **kwargs: Any) -> Any:
            recorder = _RECORDERS.get(threading.get_ident())
            call = Call(function, args, kwargs)
            return call.repeat() if recorder is None else recorder.run(call)

        _PATCHES[kind, name] = ExitStack()
        _PATCHES[kind, name].enter_context(replace_attributes(kind, **{name: record}))
    _USERS[kind, name] += 1
    try:
        yield
    finally:
        _USERS[kind, name] -= 1
        if not _USERS[kind, name]:
            del _USERS[kind, name]
            _PATCHES.pop((kind, name)).close()


class Recorder:
    """Records the updates of any `AveragedModel`, and the calls that advance a watched scheduler.

    Args:
        stack: Restores the classes when it is closed.
    """

    def __init__(self, clock: Clock, optimizers: Sequence[Optimizer], stack: ExitStack) -> None:
        self._clock = clock
        self._optimizers = optimizers
        self._stack = stack
        self._watched: dict[int, Any] = {}
        self._is_paused = False
        self.calls: list[Call] = []
        self.stepping: dict[int, Any] = {}
        """The schedulers, by id, that advance in a call that also steps the optimizer, and so can't be repeated."""
        thread = threading.get_ident()
        _RECORDERS[thread] = self
        stack.callback(_RECORDERS.pop, thread, None)
        stack.enter_context(_patch(AveragedModel, "update_parameters"))

    def watch(self, scheduler: Any) -> None:
        """Record the calls of an object's public methods."""
        if id(scheduler) in self._watched:
            return
        self._watched[id(scheduler)] = scheduler
        kind = type(scheduler)
        for name in dir(kind):
            is_public = not name.startswith("_") or name == "__call__"
            if is_public and isinstance(inspect.getattr_static(kind, name, None), FunctionType):
                self._stack.enter_context(_patch(kind, name))

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Record nothing within this context."""
        was_paused = self._is_paused
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = was_paused

    def run(self, call: Call) -> Any:
        """Make a call of the script."""
        is_watched = isinstance(call.args[0], AveragedModel) or id(call.args[0]) in self._watched
        if self._is_paused or not is_watched or not self._clock.is_running:
            return call.repeat()
        with self._observe(call):
            result = call.repeat()
        if isinstance(result, AbstractContextManager) and result is not call.args[0]:
            return self._enter(call._replace(is_context=True), result)
        return result

    @contextmanager
    def _enter(self, call: Call, context: AbstractContextManager[Any]) -> Iterator[Any]:
        with self._observe(call), context as value:
            yield value

    @contextmanager
    def _observe(self, call: Call) -> Iterator[None]:
        """Record a call if it changes its object's numbers or the learning rates, and makes no step."""
        owner = call.args[0]
        made = self._clock.made
        numbers = _read_numbers(owner)
        rates = self._read_rates()
        with self.pause():
            yield
        changed = [name for name, each in _read_numbers(owner).items() if numbers.get(name) != each]
        if not (isinstance(owner, AveragedModel) or changed or rates != self._read_rates()):
            return
        if made == self._clock.made:
            self.calls.append(call._replace(changed=changed))
        else:
            self.stepping[id(owner)] = owner

    def _read_rates(self) -> list[float]:
        rates = [group.get("lr") for each in self._optimizers for group in each.param_groups]
        return [each for each in rates if isinstance(each, int | float)]


def _read_numbers(owner: Any) -> dict[str, float]:
    attributes = getattr(owner, "__dict__", {})
    return {name: each for name, each in attributes.items() if isinstance(each, int | float)}
