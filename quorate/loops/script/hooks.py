"""Hooks and replaced attributes that a loop attaches to a user's objects, and that their copies don't get.

The end of the loop undoes these changes, except those that are said to stay:

- optimizers: hooks around `step`, `state_dict` and `load_state_dict`, and that method if a class overrides it; the
  program's state and the clock, which stay in the first parameter group.
- parameters: a gradient hook; a subclass for gradients that are not exchanged yet.
- modules: hooks before calls, `state_dict` and loads; `train` and `__getstate__`.
- `DistributedDataParallel`: `_pre_forward` and `_post_forward`, so that it does not communicate; a global hook for new
  wrappers.
- the class `Join`: `__enter__`, `__exit__`, `notify_join_context`.
- `accelerator=`: `save_state`, `save_model`, `load_state`.
- Lightning's trainer: `save_checkpoint`, a first callback and the handler of Slurm's signal, which stay; its check for
  SIGTERM.
- transformers' `Trainer`: its methods that train, evaluate, save and load, and Accelerate's `prepare_model`, which
  stay.
- with `split_work`: `__call__` of the class `Module`, and `__next__` of loaders' iterators; the function of
  `torch.autograd` that runs a backward pass; `step` of optimizers in a repeated step; the momentum of normalisation
  layers until each step's update; the seeds of a stream's own generators, and `torch.save`, which stay; the source of
  an unused iterator of a loader, and a generator's loader, which stay.
- the class `Module`: `_call_impl`, from `eval()` to the next forward pass.
- while parties share gradients: `forward` of BatchNorm layers; the function of `torch.autograd` that runs a backward
  pass; during a micro-batch's pass, a hook on each parameter.
- with `privacy`: a mode of torch functions; from a drawn batch to its `backward()`, Python's `len`; during that call,
  the attributes of modules.
- `torch.distributed.checkpoint`: `set_up_planner` of its default planners, and the functions that create and load an
  optimizer's state. These stay, and those for loading are changed by `import quorate`.
- in a federation: counters of schedulers and seeds of samplers, which stay; `GradScaler.step`; after the run's end,
  `__next__` of loaders.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from quorate.core.torch_internals import HOOK_TABLE, unwrap_hook


class Hook:
    """A module's hook that does nothing in compiled graphs, and in copies of the module such as a moving average."""

    def __init__(self, function: Callable[..., None] | None = None) -> None:
        self._function = function and torch.compiler.disable(function)

    def __call__(self, *args: Any) -> None:
        """Call the function, unless that would break a graph."""
        if not torch.compiler.is_compiling() and self._function is not None:
            self._function(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        """Drop the function when pickled or copied."""
        return Hook, ()


class LoadHook(Hook):
    """A hook for saving and loading. It stays for the whole loop, so a pickled model must not need Quorate for it."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Become `().__init__`, a built-in that takes any arguments and returns None."""
        return getattr, ((), "__init__")


class _Method:
    """A function in place of one object's method; a copy of the object gets the method of its class again."""

    def __init__(self, owner: Any, name: str, function: Callable[..., Any]) -> None:
        self._original = (getattr(type(owner), name), owner)
        self._function = torch.compiler.disable(function)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, self._original


@contextmanager
def replace_attributes(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes of an object or a class within this context."""
    before = {name: vars(owner)[name] for name in values if name in vars(owner)}
    for name, value in values.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name in values:
            if name in before:
                setattr(owner, name, before[name])
            else:
                delattr(owner, name)


class SharedPatch:
    """Replaces a function of a class or a module, for as long as any thread needs that.

    Args:
        wrap: Returns the replacement, given the function.
    """

    def __init__(self, owner: Any, name: str, wrap: Callable[[Any], Any]) -> None:
        self._owner = owner
        self._name = name
        self._wrap = wrap
        self._lock = threading.Lock()
        self._users = 0
        self._stack = ExitStack()

    @contextmanager
    def apply(self) -> Iterator[None]:
        """Have the replacement within this context."""
        with self._lock:
            if not self._users:
                replacement = self._wrap(getattr(self._owner, self._name))
                self._stack.enter_context(replace_attributes(self._owner, **{self._name: replacement}))
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    self._stack.close()


@contextmanager
def replace_methods(owner: Any, **functions: Callable[..., Any]) -> Iterator[None]:
    """Replace methods of one object within this context; `torch.compile` does not trace the functions."""
    with replace_attributes(owner, **{name: _Method(owner, name, each) for name, each in functions.items()}):
        yield


@contextmanager
def watch_optimizer_loads(optimizer: Optimizer, hook: Callable[[Optimizer], object]) -> Iterator[None]:
    """Call a function once after each load of an optimizer, also if its class runs no hooks, as in bitsandbytes."""
    calls = 0
    load = optimizer.load_state_dict

    def call(loaded: Optimizer) -> None:
        nonlocal calls
        calls += 1
        hook(loaded)

    def load_and_call(*args: Any, **kwargs: Any) -> None:
        before = calls
        load(*args, **kwargs)
        if calls == before:
            call(optimizer)

    with ExitStack() as stack:
        stack.enter_context(optimizer.register_load_state_dict_post_hook(call))
        if type(optimizer).load_state_dict is not Optimizer.load_state_dict:
            stack.enter_context(replace_methods(optimizer, load_state_dict=load_and_call))
        yield


def _is_ours(value: Any) -> bool:
    """Return whether a module's attribute or hook is one of this module's; torch wraps some hooks."""
    return isinstance(unwrap_hook(value), Hook | _Method)


def _remove_ours(state: dict[str, Any]) -> dict[str, Any]:
    """Return a module's attributes without our hooks and methods."""
    tables = {name: each for name, each in state.items() if HOOK_TABLE in name and isinstance(each, OrderedDict)}
    ours = {key for each in tables.values() for key, hook in each.items() if _is_ours(hook)}
    cleaned = {name: each for name, each in state.items() if not _is_ours(each)}
    for name, table in tables.items():  # a hook's options have its key in further tables
        if not ours.isdisjoint(table):
            cleaned[name] = OrderedDict((key, each) for key, each in table.items() if key not in ours)
    return cleaned


@contextmanager
def hide_from_copies(
    modules: Iterable[nn.Module], on_copy: Callable[[nn.Module], None] = lambda _: None
) -> Iterator[None]:
    """Leave our hooks and methods out of pickled and copied modules within this context."""

    def get_state(module: nn.Module) -> Any:
        on_copy(module)
        state = type(module).__getstate__(module)
        return _remove_ours(state) if isinstance(state, dict) else state

    with ExitStack() as stack:
        for module in modules:  # both pickle and `copy` look this method up on the object
            stack.enter_context(replace_module_method(module, "__getstate__", partial(get_state, module)))
        yield


@contextmanager
def replace_module_method(module: nn.Module, name: str, function: Callable[..., Any]) -> Iterator[None]:
    """Replace a module's method within this context, unless it is TorchScript or pickles itself in its own way."""
    if isinstance(module, torch.jit.ScriptModule) or type(module).__reduce__ is not object.__reduce__:
        yield
        return
    attributes = vars(module)  # wrappers pass `setattr` on to their module
    before = attributes.get(name)
    attributes[name] = _Method(module, name, function)
    try:
        yield
    finally:
        attributes.pop(name, None)
        if before is not None:
            attributes[name] = before
