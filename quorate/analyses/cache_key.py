"""The cache key of all studies: a stored result is reused only if nothing that it depends on has changed.

A result is stored under a key and with a record of files. The key is a digest of what is known before the run:

- the resolved recipe, with the files that it names;
- the user's components as they are in memory; see `quorate.analyses.object_digest`;
- the loaded task: its functions, all of its data, and its model with the initial parameters and buffers;
- Quorate's code, the versions of Python and of all installed packages, and torch's numerical settings.

The record lists the user's modules and the files that the run has read; see `quorate.analyses.used_files`. A study
looks up `CacheKey.digest`, and reuses what it finds if `is_unchanged` accepts the record:

    keys = compute_keys(recipes, data, "my study")
    stored = [store.lines.get(key.digest) for key in keys]  # reusable if is_unchanged(line.get("files"))
    for number, result, files in map_recorded(compute, missing_recipes, missing_keys, processes):
        store.add({"key": missing_keys[number].digest, "files": files, **result})

Some inputs have no digest, so their runs are always recomputed: a function that uses an open file or a generator, a
`Dataset` of more than 200,000 samples, and a module that was edited but not reloaded. Runs are not reused either if
their data are unseeded. A study stops if the task changes while it runs.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import json
import os
import platform
import sys
import tomllib
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from quorate.analyses.experiments import workers
from quorate.analyses.object_digest import Unidentified, digest_object
from quorate.analyses.used_files import digest_path, list_changed, record_files, remember_files, remember_loaded
from quorate.core import global_generators, registry
from quorate.core.errors import QuorateError, RunError
from quorate.core.library_files import PACKAGE, list_site_folders
from quorate.core.user_modules import list_stale, track_inputs
from quorate.core.version import VERSION
from quorate.core.warning_kinds import SpeedLimit, issue_warning
from quorate.runs.recipe import given, sizes
from quorate.runs.recipe.builders import load_task
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Data, Task

_MOST_SAMPLES = 200_000  # of a data set that is read sample by sample
_MOST_PROBED = 50_000_000  # parameters of a model that is copied for a trial batch
_BATCH = 64


@dataclass(frozen=True)
class _Setup:
    """The part of a recipe that refers to code and data.

    Args:
        tables: The tables [task] and [program] as JSON, the latter with its name only.
        components: The names of the user's components in the recipe.
        folder: The folder of the recipe.
        data: The folder of data sets.
    """

    tables: str
    components: tuple[str, ...]
    folder: Path
    data: Path | None

    @classmethod
    def from_recipe(cls, recipe: Recipe, data: Path | None) -> _Setup:
        """Extract the recipe's task table, program name, component references and folders for the cache key."""
        tables = json.dumps([recipe.tables["task"], {"name": recipe.tables["program"]["name"]}], default=str)
        components = tuple(dict.fromkeys(_list_components(tomllib.loads(recipe.to_toml()))))
        return cls(tables, components, recipe.folder, data)

    @property
    def folders(self) -> list[Path]:
        """The folders in which relative paths are looked up."""
        return [each.resolve() for each in (self.folder, Path.cwd(), self.data) if each is not None]


@dataclass(frozen=True)
class CacheKey:
    """The cache key that identifies a run's result.

    Args:
        digest: The key, 32 hexadecimal digits. It is random if the run can't be identified, so that nothing is reused.
        task: The digest of the loaded task and the user's components, which is the `group` for `record_files`.
        unidentified: The reason why the run can't be identified, or "".
        setup: The code and data that another process must load for the run; None if they exist in this process only.
    """

    digest: str
    task: str = ""
    unidentified: str = ""
    setup: _Setup | None = None


def compute_keys(recipes: Sequence[Recipe], data: Path | None, *more: Any, task: Any = None) -> list[CacheKey]:
    """Return each recipe's cache key, and warn about recipes that can't be cached. Each distinct task is loaded once.

    Args:
        data: The folder of data sets.
        more: Further values on which the study's results depend, such as its name or a tensor.
        task: The task of all recipes, if it is loaded already.

    Raises:
        QuorateError: if a task can't be loaded.
    """
    common, known = digest_object([_describe_environment(), more]), dict[_Setup, tuple[str, str]]()
    keys = []
    for recipe in recipes:
        setup = _Setup.from_recipe(recipe, data)
        if setup not in known:
            known[setup] = _digest_setup(setup, task)
        loaded, reason = known[setup]
        tables = _renumber_given_objects(tomllib.loads(recipe.to_toml()), setup.components)
        digest = digest_object([common, loaded, tables, setup.folders], setup.folders)[:32]
        is_local = any(name.startswith(given.__name__) for name in setup.components)
        keys.append(CacheKey(digest, loaded, reason, None if is_local else setup))
    for reason in dict.fromkeys(key.unidentified for key in keys if key.unidentified):
        issue_warning(SpeedLimit(f"results are recomputed, and won't be cached: {reason}"), stacklevel=2)
    return keys


def _digest_setup(setup: _Setup, task: Any = None) -> tuple[str, str]:
    """Hash a task and the user's components; return (digest, ""), or (random digest, reason) if that is impossible."""
    before, threads, stale = global_generators.RandomState(), torch.get_num_threads(), list_stale()
    torch.set_num_threads(1)  # the last bits of sums depend on it
    try:
        with track_inputs(), record_files("") as loaded:
            table, program = json.loads(setup.tables)
            task = load_task(table, program, setup.folder, setup.data) if task is None else task
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # the run shows those that matter
                samples = _digest_samples(task)
                with record_files("") as files:
                    model = _probe_model(task, table, setup.folder) if isinstance(task, Task) else None
                components = [_find_component(name, setup.folder) for name in setup.components]
                whole = [task, samples, model, components, _describe_numerics()]
                digest = digest_object(whole, setup.folders, stale)
    except Unidentified as error:
        return os.urandom(16).hex(), str(error)
    finally:
        before.restore()
        torch.set_num_threads(threads)
    remember_files(digest, files)
    remember_loaded(digest, loaded)
    return digest, ""


def _list_components(value: Any) -> Iterator[str]:
    """Yield the strings in a recipe's tables that have the form `module:name` or `file.py:name`."""
    if isinstance(value, Mapping | list):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _list_components(each)
    elif isinstance(value, str):
        module, _, name = value.rpartition(":")
        if name.isidentifier() and (module.endswith(".py") or module in sys.modules):
            yield value


def _renumber_given_objects(value: Any, components: tuple[str, ...]) -> Any:
    """Replace the names of Python objects passed to the recipe by their index in `components`.

    Their generated names use a process-wide counter, which would make the cache key unstable.
    """
    if isinstance(value, Mapping):
        return {key: _renumber_given_objects(value[key], components) for key in value}
    if isinstance(value, list):
        return [_renumber_given_objects(each, components) for each in value]
    return ("given", components.index(value)) if value in components and value.startswith(given.__name__) else value


def _find_component(name: str, folder: Path) -> Any:
    """Load the object that a component reference names; return None if it can't be resolved."""
    try:
        return registry.attribute("component", name, folder)
    except QuorateError:  # a text that only looks like a component
        return None


def _digest_samples(task: Any) -> str:
    """Read all samples of a task that are not in memory, and return their digest."""
    digest = hashlib.sha256()
    for data in [each for each in vars(task).values() if isinstance(each, Data)]:
        data.require_all()
        if not len(data) or data.in_memory:  # the length loads tables that are read on demand
            continue
        if len(data) > _MOST_SAMPLES:
            raise Unidentified(f"a data set has {len(data):,} samples, too many to check that none has changed")
        for indices in torch.arange(len(data)).split(_BATCH):
            try:
                batches = data.take_for_evaluation(indices)
            except Exception as error:  # the run reports it, if it needs this sample
                raise Unidentified(f"a sample can't be read: {registry.short(error)}") from error
            digest.update(digest_object(batches).encode())
    return digest.hexdigest()


def _probe_model(task: Task, table: Mapping[str, Any], folder: Path) -> list[Any]:
    """Return values that fingerprint a task's model: weight digests, the initial model, and its outputs on two samples.

    The outputs show what can't be seen in the objects, such as a file that a compiled library reads.
    """
    files = [] if task.weights is None else sorted(Path(task.weights).rglob("*.safetensors")) or [task.weights]
    found: list[Any] = [digest_path(str(each)) for each in files]
    with global_generators.seed_for_import(__name__):
        try:
            sizes.require_transformer(table, folder)
            found.append(model := task.model())
            if sum(each.numel() for each in model.parameters() if not is_lazy(each)) <= _MOST_PROBED:
                x, y = task.train.take_for_evaluation(torch.arange(min(2, len(task.train))))[0]
                with torch.no_grad():
                    output = copy.deepcopy(model)(copy.deepcopy(x))
                    found.append(output if isinstance(output, torch.Tensor) else None)
                    found.append(copy.deepcopy(task.loss)(output, copy.deepcopy(y)))
        except Exception as error:  # the model is too large or is called in another way; the run reports mistakes
            found.append(type(error).__name__)
    return found


def _describe_numerics() -> list[Any]:
    """Return torch's global settings on which results depend; a recipe sets the number of threads."""
    return [
        torch.get_default_dtype(),
        torch.get_float32_matmul_precision(),
        torch.are_deterministic_algorithms_enabled(),
        torch.backends.mkldnn.enabled,
    ]


def _describe_environment() -> list[Any]:
    """Return all software versions and the processor type, which can affect results bit for bit."""
    records = [each for folder in list_site_folders() for each in sorted(Path(folder).glob("*-info"))]
    packages = [(each.name, digest_path(str(each / "RECORD"))) for each in records]  # has a hash of each file
    processor = platform.machine(), torch.backends.cpu.get_cpu_capability()
    return [VERSION, _digest_quorate(), sys.version, str(torch.__version__), packages, processor]


@functools.cache
def _digest_quorate() -> str:
    """Return a digest of Quorate's source files, because editing a checkout does not change its version."""
    return digest_object([digest_path(str(each)) for each in sorted(PACKAGE.rglob("*.py"))])


def map_in_processes(
    function: Callable[[Any], Any], items: Sequence[Any], keys: Sequence[CacheKey], processes: int
) -> Iterator[tuple[int, Any]]:
    """Apply `function` to the items in parallel processes, and yield (index, result) as each one finishes.

    Other processes load the task and the user's components anew. An item for which they would get something other than
    its key describes, such as a module whose variable was changed in a notebook, is computed in this process.

    Args:
        function: A module-level function, or a `partial` of one.
        keys: The key of each item.
        processes: The largest number of items that are computed at once.

    Raises:
        RunError: If a file that the task loads changes meanwhile.
    """
    shared = [number for number, key in enumerate(keys) if key.setup is not None]
    left = set(range(len(items)))
    if min(processes, len(shared)) > 1:
        jobs = [(keys[number], items[number]) for number in shared]
        for place, found in workers.map_unordered(partial(_call_if_same, function), jobs, processes):
            if found:
                left.remove(shared[place])
                _require_same_task(keys[shared[place]])
                yield shared[place], found[0]
        if left.intersection(shared):
            text = (
                "runs are computed one by one in this process, because other processes load a different task: its"
                " data may be drawn without a seed, or a variable of its module was changed after the import"
            )
            issue_warning(SpeedLimit(text), stacklevel=2)
    for number in sorted(left):
        result = function(items[number])
        _require_same_task(keys[number])
        yield number, result


def _require_same_task(key: CacheKey) -> None:
    """Raise `RunError` if files have changed, so that the task is no longer the one that a key describes."""
    changed = list_changed(key.task)
    if changed and key.setup is not None:
        digest, unidentified = _digest_setup(key.setup)
        if digest == key.task:  # such as a log
            return
        is_code_kept = bool(unidentified)  # an edited module that is not loaded again
    else:
        is_code_kept = True
    if is_code_kept:
        changed = [path for path in changed if not path.endswith(".py")]
    if changed:
        raise RunError(
            f"`{changed[0]}` has changed while the runs were computed, so they would not be comparable",
            "repeat the command; if you restore the file first, the runs that had ended before the change are reused",
        )


def _call_if_same(function: Callable[[Any], Any], job: tuple[CacheKey, Any]) -> list[Any]:
    """Return `[function(item)]` if this process loads the task that the job's key describes, otherwise `[]`."""
    key, item = job
    return [function(item)] if key.unidentified or _cached_setup_digest(key.setup) == key.task else []


@functools.cache
def _cached_setup_digest(setup: _Setup) -> str:
    """Return the digest of a setup's task, computed once per process; "" if the task can't be loaded."""
    with warnings.catch_warnings(), suppress(QuorateError):
        warnings.simplefilter("ignore")  # the first process has shown them
        return _digest_setup(setup)[0]
    return ""


def map_recorded(
    function: Callable[[Any], Any], items: Sequence[Any], keys: Sequence[CacheKey], processes: int
) -> Iterator[tuple[int, Any, dict[str, str]]]:
    """Like `map_in_processes`, but yield (index, result, record of the files read) for each item."""
    jobs = [(key.task, item) for key, item in zip(keys, items, strict=True)]
    for number, (result, files) in map_in_processes(partial(_call_recorded, function), jobs, keys, processes):
        yield number, result, files


def _call_recorded(function: Callable[[Any], Any], job: tuple[str, Any]) -> tuple[Any, dict[str, str]]:
    """Call `function` on the job's item, and return its result with the record of the files that it read."""
    with record_files(job[0]) as files:
        return function(job[1]), files
