"""Digests of Python objects as they are in memory, which are equal in every process that builds the same objects.

The user's functions are identified by their bytecode, defaults, closures and the globals that they name, and the user's
classes by their members. Functions and classes of libraries are identified by their names. Any other object is
identified by the state that `pickle` would store; nothing is pickled or unpickled.
"""

from __future__ import annotations

import copyreg
import dis
import functools
import hashlib
import importlib
import importlib.util
import inspect
import logging
import os
import random
import re
import sys
import threading
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import _GeneratorContextManager, suppress
from pathlib import Path, PurePath
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from quorate.analyses.used_files import record_file
from quorate.core.global_generators import RandomState
from quorate.core.library_files import is_library_file
from quorate.core.torch_internals import HOOK_TABLE
from quorate.core.user_modules import find_user_file
from quorate.tasks.data.samples import Samples
from quorate.tasks.models.digests import digest_tensor
from quorate.tasks.models.transformers_internals import SALTED_HASH

_PLAIN = (type(None), bool, int, float, complex, range, type(...), type(NotImplemented))
_WITHOUT_EFFECT = (logging.Logger, type(threading.Lock()), type(threading.RLock()))
_SEEDED = (random.random.__self__, np.random.random.__self__, torch.default_generator)  # type: ignore[attr-defined]
"""The global generators, which a run seeds."""
_CLASS_BOOKKEEPING = re.compile(
    r"_abc_impl|__(dict|weakref|module|doc|slotnames|firstlineno|static_attributes|annotations|annotate\w*"
    r"|orig_bases|parameters|signature|dataclass_\w+|pydantic_\w+)__"
)
_PROCESS_SUFFIX = re.compile(r"^(quorate_own_\w*)_\d+$")  # see `quorate.core.registry`
_SAMPLES = ("dataset", "collate", "key", "sampling_weights", "takes_lists")


class Unidentified(Exception):
    """An object has state that can't be read; the message says which object."""


class _Unreadable(Unidentified):
    """An `Unidentified` error that does not yet name the variable holding the object."""


def digest_object(value: Any, folders: Sequence[Path] = (), stale: Mapping[str, str] | None = None) -> str:
    """Return the SHA-256 of an object, everything it refers to, and the files that its strings and paths name.

    Modules of the user that its functions would import are imported.

    Args:
        folders: The folders in which relative paths are looked up.
        stale: The files of modules that have changed since they were imported, by name. Their code is not identified.

    Raises:
        Unidentified: if a part of it can't be identified.
    """
    digester = _Digester(folders, stale or {})
    try:
        digester.add(value)
    except RecursionError as error:
        raise Unidentified("its objects are nested too deeply") from error
    return digester.hash.hexdigest()


class _Digester:
    """Recursively feeds an object graph into a SHA-256 hash."""

    def __init__(self, folders: Sequence[Path], stale: Mapping[str, str]) -> None:
        self.hash, self._folders, self._stale = hashlib.sha256(), folders, stale
        self._seen: dict[int, tuple[int, Any]] = {}  # holds each object, so that its id is not given to another

    def _update_hash(self, *words: object) -> None:
        """Feed the ASCII representation of the arguments into the SHA-256 hash."""
        self.hash.update(ascii(words).encode())

    def _require_current(self, module: Any) -> None:
        """Raise `Unidentified` if the named module's file has changed since it was imported."""
        if module in self._stale:
            raise Unidentified(
                f"`{self._stale[module]}` has changed since it was imported, and Python still runs its old code;"
                " reload it with `importlib.reload`, or restart Python"
            )

    def _add_all(self, label: str, values: Iterable[Any]) -> None:
        """Hash a label followed by each of the values."""
        self._update_hash(label)
        for each in values:
            self.add(each)
        self._update_hash("end")

    def _add_named(self, values: Mapping[str, Any]) -> None:
        """Hash names and their values in sorted order; an unreadable value is reported with its name."""
        for name in sorted(values):
            self._update_hash(name)
            try:
                self.add(values[name])
            except _Unreadable as error:
                raise Unidentified(f"{error}, in `{name}`") from error
        self._update_hash("end")

    def add(self, value: Any) -> None:
        """Hash any value; an object that was seen before is hashed as a back-reference."""
        kind = type(value)
        if kind in _PLAIN:
            self._update_hash(value)
        elif kind is str or isinstance(value, PurePath):
            self._add_text(str(value))
        elif kind in (bytes, bytearray):
            self._update_hash("bytes", hashlib.sha256(value).hexdigest())
        elif kind is tuple:
            self._add_all("tuple", value)
        elif kind in (set, frozenset):
            self._update_hash("set", sorted(digest_object(each, self._folders, self._stale) for each in value))
        elif kind is CodeType:
            self._add_code(value)
        elif isinstance(value, np.dtype):
            self._update_hash("dtype", str(value))
        elif id(value) in self._seen:
            self._update_hash("again", self._seen[id(value)][0])
        else:
            self._seen[id(value)] = len(self._seen), value
            self._add_new(value)

    def _add_text(self, text: str) -> None:
        """Hash a string and, if it is the path of an existing file, the file's contents."""
        self._update_hash(text)
        # Compiled libraries read files unnoticed. A log is an output, which every run changes.
        if len(text) < 1024 and re.search(r"\w\.\w+$|/\w", text) and not text.endswith(".log"):
            paths = [os.path.join(folder, text) for folder in self._folders]
            self._update_hash([record_file(path) for path in paths if os.path.isfile(path)])

    def _add_new(self, value: Any) -> None:
        """Hash an object that has not been seen before, according to its type."""
        if type(value) is list:
            self._add_all("list", value)
        elif type(value) in (dict, MappingProxyType):
            self._add_all("dict", list(value.items()))
        elif isinstance(value, ModuleType):
            self._add_module(value)
        elif isinstance(value, type):
            self._add_class(value)
        elif isinstance(value, FunctionType):
            self._add_function(value)
        elif isinstance(value, Tensor):
            has_values = not (value.is_meta or nn.parameter.is_lazy(value))
            self._update_hash("tensor", value.dtype, value.requires_grad, digest_tensor(value) if has_values else None)
        elif type(value) in (np.ndarray, np.memmap) and not value.dtype.hasobject:
            content = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
            self._update_hash("array", str(value.dtype), value.shape, hashlib.sha256(content.data).hexdigest())
        elif isinstance(value, _WITHOUT_EFFECT) or any(value is each for each in (sys.stdout, sys.stderr, *_SEEDED)):
            self._update_hash("shared by the process")
        elif value is os.environ:  # `_add_globals` adds the variables that a function names
            self._update_hash("environment")
        else:
            self._add_all("object", _list_state(value))

    def _add_code(self, code: CodeType) -> None:
        """Hash a code object's bytecode, names and constants, without its file name and line numbers."""
        arguments = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
        self._update_hash(
            code.co_code, code.co_exceptiontable, code.co_names, code.co_varnames, code.co_freevars, arguments
        )
        self._add_all("constants", code.co_consts)

    def _add_function(self, function: FunctionType) -> None:
        """Hash a library function by name, and a user's function by its code, defaults, closure and globals."""
        module = function.__globals__.get("__name__")
        self._update_hash("function", _strip_suffix(module), function.__qualname__)
        self._require_current(module)
        home = getattr(sys.modules.get(str(module)), "__dict__", None)
        is_library = _is_library(module) and home is function.__globals__
        if is_library and _is_importable(function) and _is_library(function.__module__):
            return
        cells = []
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # a variable that has no value yet
                cells.append(cell.cell_contents)
        self._add_all("closure", [function.__code__, function.__defaults__, function.__kwdefaults__, *cells])
        self._add_named({name: each for name, each in vars(function).items() if name != "__signature__"})
        if not is_library:
            self._add_globals(function)

    def _add_globals(self, function: FunctionType) -> None:
        """Hash the globals, modules and environment variables that a user's function refers to."""
        codes, scope = list(_walk_code(function.__code__)), function.__globals__
        steps = [step for code in codes for step in dis.get_instructions(code)]
        loaded = {step.argval for step in steps if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
        texts = {each for code in codes for each in code.co_consts if isinstance(each, str)}
        names = {name for code in codes for name in code.co_names} | texts
        if dynamic := loaded & {"globals", "eval", "exec"} - scope.keys():
            if not find_user_file(sys.modules.get(scope.get("__name__", ""))):
                raise Unidentified(f"`{function.__qualname__}` calls `{min(dynamic)}`, which may use any variable")
            loaded |= {name for name in scope if not name.startswith("__")}
        if names & {"import_module", "__import__"}:
            for name in self._stale:
                self._require_current(name)
        found = {name: scope[name] for name in loaded & scope.keys() if name != "__name__"}
        found |= {
            f"import {name}": each for name, each in _import_user_modules(steps, scope.get("__package__")).items()
        }
        self._add_named(found)
        self._add_attributes([found[name] for name in sorted(found)], names, set())
        if names & {"environ", "getenv"}:
            texts |= {each for each in found.values() if isinstance(each, str)}
            self._update_hash([(name, os.environ[name]) for name in sorted(texts & set(os.environ))])
        if "argv" in names:
            self._update_hash(sys.argv)

    def _add_attributes(self, values: Iterable[Any], names: set[str], visited: set[int]) -> None:
        """For each user module in `values`, hash the attributes that a function referring to `names` may use."""
        for module in values:
            if isinstance(module, ModuleType) and not _is_library(module.__name__) and id(module) not in visited:
                used = {
                    name: each
                    for name, each in sorted(vars(module).items())
                    if not name.startswith("__") and (name in names or ("getattr" in names and callable(each)))
                }
                self._add_named(used)
                self._add_attributes(used.values(), names, visited | {id(module)})

    def _add_module(self, module: ModuleType) -> None:
        """Hash a module's name and, for a user's module, its constants, since it may serve as a configuration."""
        self._update_hash("module", _strip_suffix(module.__name__))
        self._require_current(module.__name__)
        if not _is_library(module.__name__):
            plain = (*_PLAIN, str, tuple, list, dict)
            self._add_named({name: v for name, v in vars(module).items() if name[:1] != "_" and type(v) in plain})

    def _add_class(self, kind: type) -> None:
        """Hash a library class by name, and a user's class by its bases and members."""
        self._update_hash("class", _strip_suffix(kind.__module__), kind.__qualname__)
        self._require_current(kind.__module__)
        is_compiled = not any(isinstance(each, FunctionType) for each in vars(kind).values())
        if _is_library(kind.__module__) and (_is_importable(kind) or (is_compiled and "__dict__" not in vars(kind))):
            return
        self._add_all("bases", kind.__bases__)
        self._add_named({name: each for name, each in vars(kind).items() if not _CLASS_BOOKKEEPING.fullmatch(name)})


def _list_state(value: Any) -> list[Any]:
    """Return the objects that make up an instance.

    Raises:
        Unidentified: if the instance's state can't be read through the pickle protocol.
    """
    kind = type(value)
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, functools.cached_property):
        return [value.func]
    if isinstance(value, staticmethod | classmethod | functools._lru_cache_wrapper):
        return [kind.__name__, value.__wrapped__]
    if isinstance(value, weakref.ref):
        return [value()]
    if isinstance(value, _GeneratorContextManager) and hasattr(value, "func"):  # as a decorator
        return [value.func, value.args, value.kwds]
    if isinstance(value, torch.Generator):
        return [value.get_state()]
    if inspect.ismemberdescriptor(value) or inspect.isgetsetdescriptor(value):
        return [value.__name__]
    if isinstance(value, Samples):  # without the batches and processes that it keeps
        return [kind, *(getattr(value, name) for name in _SAMPLES)]
    if isinstance(value, nn.Module) and not isinstance(value, torch.jit.ScriptModule):
        # The keys of hooks count all hooks of the process.
        state = sorted(vars(value).items())
        return [
            kind,
            *((name, list(v.values()) if HOOK_TABLE in name and isinstance(v, dict) else v) for name, v in state),
        ]
    try:
        reduce = copyreg.dispatch_table.get(kind)
        reduced: Any = reduce(value) if reduce else value.__reduce_ex__(4)
        if isinstance(reduced, str):  # the name of a global
            return [kind, getattr(value, "__module__", None), reduced, getattr(value, "__wrapped__", None)]
        parts = [list(each) if number in (3, 4) and each else each for number, each in enumerate(reduced)]
    except Exception as error:  # classes raise what they like
        raise _Unreadable(f"the state of a `{kind.__module__}.{kind.__qualname__}` can't be read") from error
    if len(parts) > 2 and type(parts[2]) is dict:
        cached = {name for name in parts[2] if isinstance(getattr(kind, str(name), None), functools.cached_property)}
        parts[2] = {name: each for name, each in parts[2].items() if name not in (*cached, SALTED_HASH)}
    return [kind, *parts]


def _strip_suffix(module: Any) -> str:
    """Return a module's name without the process-specific suffix that the registry adds to user modules."""
    return _PROCESS_SUFFIX.sub(r"\1", str(module))


def _is_library(name: Any) -> bool:
    """Return whether a module belongs to Python, an installed package or Quorate."""
    if name == "__main__" or not isinstance(name, str):
        return False
    module = sys.modules.get(name.partition(".")[0])
    if module is None or find_user_file(module):
        return False
    spec = getattr(module, "__spec__", None)
    if spec is None:  # made by `types.ModuleType`
        return hasattr(module, "__file__")
    return spec.origin is not None or all(map(is_library_file, spec.submodule_search_locations or ()))


def _is_importable(value: Any) -> bool:
    """Return whether looking up a function or class by its module and qualified name gives the same object."""
    found: Any = sys.modules.get(value.__module__)
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    return getattr(found, "__func__", found) is value


def _walk_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and, recursively, all code objects nested in its constants."""
    yield code
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _walk_code(each)


def _import_user_modules(steps: Sequence[dis.Instruction], package: str | None) -> dict[str, ModuleType]:
    """Import the user modules named by `import` statements in the bytecode `steps`, and return them by name."""
    steps, found = [step for step in steps if step.opname != "EXTENDED_ARG"], dict[str, ModuleType]()
    for number, step in enumerate(steps):
        if step.opname != "IMPORT_NAME":
            continue
        level, members, before = steps[number - 2].argval, steps[number - 1].argval, RandomState()
        with suppress(Exception, SystemExit):  # the statement may be optional; if not, the run reports the error
            name = importlib.util.resolve_name("." * level + step.argval, package)
            top = name.partition(".")[0]
            if top == "__main__" or _is_user_package(top):
                __import__(name, fromlist=members)
                found |= {name: sys.modules[name], top: sys.modules[top]}
        before.restore()
    return found


def _is_user_package(name: str) -> bool:
    """Return whether a top-level module is the user's, without importing it."""
    if name in sys.modules:
        return not _is_library(name)
    spec = importlib.util.find_spec(name)
    if spec is None:
        return False
    places = [str(spec.origin)] if spec.has_location else spec.submodule_search_locations or ()
    return not all(map(is_library_file, places))
