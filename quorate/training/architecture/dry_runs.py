"""Runs a model's `forward` on placeholders, without a trace in the script's objects.

The code runs on copies of the modules, which have no hooks, and through which other objects can only be read. A
condition on a tensor is tried with both outcomes, and only what holds for all of them is a result.
"""

from __future__ import annotations

import inspect
import io
import random
import warnings
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from enum import Enum
from functools import partial
from types import BuiltinFunctionType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from quorate.core import torch_internals as internals
from quorate.core.library_files import is_library_file
from quorate.training.architecture.placeholders import UNKNOWN, Flow, Placeholder, Recorder, Undescribable

OUTPUT = ""
"""The name of the model's output among its layers."""
_MOST_PATHS = 16
_MOST_COPIED = 10_000  # items of a container; a longer one holds data
_CONTAINERS = (nn.Sequential, nn.ModuleList, nn.ModuleDict, nn.ParameterList, nn.ParameterDict)
_PASSED = (type(None), int, float, str, bytes, range, slice, type, Enum, ModuleType, torch.dtype, torch.device, Tensor)


class DryRun(NamedTuple):
    """What a forward pass does.

    Args:
        inputs: What each layer gets, by its name.
        called: The names of the modules that it has called.
    """

    inputs: dict[str, Flow]
    called: set[str]


def has_own_forward(module: nn.Module) -> bool:
    """Return whether a module's `forward` is not PyTorch's."""
    owner = next(each for each in type(module).__mro__ if "forward" in vars(each))
    return not owner.__module__.startswith("torch.nn.modules.")


def has_parameters(module: nn.Module) -> bool:
    """Return whether a module or any of its parts has a parameter."""
    return next(module.parameters(), None) is not None


def is_layer(module: nn.Module) -> bool:
    """Return whether a module is one of PyTorch's with parameters, whose settings say what it does."""
    return not isinstance(module, _CONTAINERS) and not has_own_forward(module) and has_parameters(module)


class _ReadOnly:
    """An object whose attributes can be read, but that can't be changed or called."""

    def __init__(self, target: Any, protect: Callable[[Any], Any]) -> None:
        vars(self)["_read"] = lambda name: protect(getattr(target, name))

    def __getattr__(self, name: str) -> Any:
        return self._read(name)

    def __setattr__(self, name: str, value: Any) -> None:
        raise Undescribable

    def __bool__(self) -> bool:
        raise Undescribable

    def __eq__(self, other: object) -> bool:
        raise Undescribable


class _Copies:
    """Makes the copies for one forward pass; see `DryRunner`."""

    def __init__(self, runner: DryRunner, recorder: Recorder, is_training: bool) -> None:
        self._runner = runner
        self._recorder = recorder
        self._is_training = is_training
        self._made: dict[int, tuple[Any, Any]] = {}  # with the originals, whose ids must not be reused
        self.called: set[str] = set()

    def protect(self, value: Any) -> Any:
        """Return what the forward pass gets in place of a value of the script."""
        if isinstance(value, (*_PASSED, np.generic)):
            return value
        if id(value) not in self._made:
            self._made[id(value)] = (value, _ReadOnly(value, self.protect))  # for a value that contains itself
            self._made[id(value)] = (value, self._copy(value))
        return self._made[id(value)][1]

    def _copy(self, value: Any) -> Any:
        if isinstance(value, nn.Module):
            return self._copy_module(value)
        if isinstance(value, FunctionType):
            return self._copy_function(value)
        if isinstance(value, MethodType):
            return MethodType(self.protect(value.__func__), self.protect(value.__self__))
        if isinstance(value, BuiltinFunctionType) and isinstance(value.__self__, ModuleType | None):
            return value
        if isinstance(value, partial):
            return partial(self.protect(value.func), *self.protect(value.args), **self.protect(value.keywords))
        if type(value) in (list, tuple, set, frozenset, torch.Size) and len(value) <= _MOST_COPIED:
            return type(value)([self.protect(each) for each in value])
        if type(value) in (dict, OrderedDict) and len(value) <= _MOST_COPIED:
            return type(value)((key, self.protect(each)) for key, each in value.items())
        return _ReadOnly(value, self.protect)

    def _copy_function(self, function: FunctionType) -> FunctionType:
        """Return a function of the script with copies of its global variables and of its closure."""
        code = function.__code__
        if is_library_file(code.co_filename) and not function.__closure__:
            return function
        variables = dict(function.__globals__)
        if not is_library_file(code.co_filename):
            variables |= {name: self.protect(variables[name]) for name in code.co_names if name in variables}
        cells = tuple(CellType(self.protect(each.cell_contents)) for each in function.__closure__ or ())
        copy = FunctionType(code, variables, function.__name__, function.__defaults__, cells)
        copy.__kwdefaults__ = function.__kwdefaults__
        return copy

    def _copy_module(self, module: nn.Module) -> nn.Module:
        copy = object.__new__(type(module))
        self._made[id(module)] = (module, copy)
        vars(copy).update(vars(nn.Module()))
        for key, value in vars(module).items():
            is_table = key in (*internals.TENSOR_TABLES, internals.CHILD_TABLE)
            if is_table or not (key in vars(copy) or key.endswith(internals.MODULE_CALL)):
                vars(copy)[key] = self.protect(value)
        vars(copy)["training"] = self._is_training
        vars(copy)["forward"] = partial(self._call_module, module, copy)
        return copy

    def _call_module(self, module: nn.Module, copy: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if internals.find_compiled_child(module) is not None:
            return copy.get_submodule(internals.COMPILED_CHILD)(*args, **kwargs)
        name = self._runner.names.get(id(module))
        if name is None or name in self._runner.personal:
            return Placeholder(self._recorder, UNKNOWN)
        self.called.add(name)
        if is_layer(module):
            return self._recorder.call_layer(name or "model", [args, kwargs])
        forward = inspect.getattr_static(module, "forward")
        is_of_torch = not has_own_forward(module) and "forward" not in vars(module)
        if not (is_of_torch or self._runner.runs_own_code):
            raise Undescribable
        if "forward" in vars(module):
            return self.protect(forward)(*args, **kwargs)
        return self.protect(forward)(copy, *args, **kwargs)


@contextmanager
def _hide_effects() -> Iterator[None]:
    """Keep the global generators and the output as they are; raise if the code within depends on chance."""
    state = random.getstate()
    numpy_state: Any = np.random.get_state()
    try:
        with ExitStack() as stack:
            stack.enter_context(warnings.catch_warnings(action="ignore"))
            stack.enter_context(redirect_stdout(io.StringIO()))
            if internals.is_compiler_imported():
                stack.enter_context(torch.compiler.set_stance("force_eager"))
            yield
    finally:
        after: Any = np.random.get_state()
        if random.getstate() != state or after[2:] != numpy_state[2:]:
            random.setstate(state)
            np.random.set_state(numpy_state)
            raise Undescribable


class DryRunner:
    """Runs a model, or parts of it.

    Args:
        personal: The names of the modules that may differ between the parties.
        runs_own_code: Whether to run a `forward` that is not PyTorch's.
    """

    def __init__(self, modules: dict[str, nn.Module], personal: Collection[str], runs_own_code: bool) -> None:
        self.names = {id(each): name for name, each in modules.items()}
        self.personal = personal
        self.runs_own_code = runs_own_code
        self._layer_names: dict[int, str] = {}
        for name, module in modules.items():
            for key, each in module.named_parameters(recurse=False):
                own = (name or "model") if key in ("weight", "bias") else f"{name}.{key}".lstrip(".")
                self._layer_names.setdefault(id(each), own)

    def run(self, module: nn.Module, given: Flow, is_training: bool) -> DryRun | None:
        """Return what a module does on all its paths, given the flow of its inputs; None if that is unknown."""
        runs = []
        pending: list[dict[Any, bool]] = [{}]
        for _ in range(_MOST_PATHS):
            choices = pending.pop()
            fixed = len(choices)
            try:
                with suppress(Exception):  # as on the path on which a check of the inputs fails
                    runs.append(self._run_path(module, given, is_training, choices))
            except Undescribable:
                return None
            made = list(choices.items())
            pending += [dict(made[:number]) | {made[number][0]: False} for number in range(fixed, len(made))]
            if not pending:
                return _keep_common(runs) if runs else None
        return None

    def _run_path(self, module: nn.Module, given: Flow, is_training: bool, choices: dict[Any, bool]) -> DryRun:
        recorder = Recorder(self._layer_names, choices)
        copies = _Copies(self, recorder, is_training)
        copy = copies.protect(module)
        inputs = [Placeholder(recorder, Flow(*given)) for _ in range(_count_inputs(module))]
        with _hide_effects(), recorder:
            output = copy.forward(*inputs)
        flow = recorder.find_flow(output)
        return DryRun({**recorder.inputs, OUTPUT: flow if flow.sources else UNKNOWN}, copies.called)


def _count_inputs(module: nn.Module) -> int:
    """Return the number of arguments that a module needs, at least one."""
    arguments = inspect.signature(module.forward).parameters.values()
    return max(1, sum(each.default is each.empty and each.kind < each.VAR_POSITIONAL for each in arguments))


def _keep_common(runs: list[DryRun]) -> DryRun:
    inputs = {}
    for name in sorted({name for each in runs for name in each.inputs}):
        flows = {each.inputs.get(name, UNKNOWN) for each in runs}
        inputs[name] = flows.pop() if len(flows) == 1 else UNKNOWN
    return DryRun(inputs, set().union(*(each.called for each in runs)))
