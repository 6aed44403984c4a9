"""Keeps a command or function from overwriting what it reads.

`protect_inputs` is given its arguments, and follows runs and recipes to the files that they name. It checks the outputs
that are known at the start. Writers call `require_no_input`, which also knows the data files that were opened since.
"""

from __future__ import annotations

import glob
import json
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateError, RunError
from quorate.core.files import parse_toml, read_text, require_replaceable

_RUN_PARTS = (
    *("*.toml", "*.jsonl", "lock", "parameters*", "part-*", "best-*", "exit-*"),
    *("run.json", "model*.json", "trace*.json", "study.json", "clients.json", "placement.json", "hosts.json"),
    *("performance.csv", "coefficients.csv", "unadjusted.csv", "tests.csv", "risks.csv", "exclusions.csv"),
    *("cohort.csv", "cohort_by_group.csv", "survival.csv"),
    *("checkpoints", "pretrained", "personal", "folds", "replies", "proof", "federation", "identity", "tensorboard"),
)
"""The entries of a run's folder that no output replaces, unlike its report and its exports."""
_RESULTS = (".csv", ".xlsx", ".npz", ".html", ".md", ".tex", ".pdf", ".svg", ".onnx", ".pt2")
"""Files that may be written again within a folder of inputs, since they are read only by name."""


@dataclass
class _Inputs:
    """What a command was given, and the files that it has opened."""

    given: list[Any]
    data: list[Path]
    opened: set[Path] = field(default_factory=set)


_inputs = ContextVar[_Inputs | None]("inputs", default=None)


@contextmanager
def protect_inputs(
    given: Iterable[Any], outputs: Iterable[Path | str] = (), data: Path | str | None = None
) -> Iterator[None]:
    """Within the context, `require_no_input` refuses the inputs.

    Args:
        given: Files, patterns, folders, runs, and recipes or their tables. Other values are ignored.
        outputs: The paths to check at once.
        data: The data folder, in which recipes name files.
    """
    folders = [Path(each) for each in (data, os.environ.get("QUORATE_DATA")) if isinstance(each, str | Path)]
    outer = _inputs.get() or _Inputs([], [])
    token = _inputs.set(_Inputs([*outer.given, *given], [*outer.data, *folders], outer.opened))
    try:
        for each in outputs:
            require_no_input(Path(each))
            require_no_run_part(Path(each))
        yield
    finally:
        _inputs.reset(token)


def note_input(path: Path) -> None:
    """Protect a file that is being read."""
    inputs = _inputs.get()
    if inputs is not None:
        inputs.opened.add(path)


def require_expendable(output: Path) -> None:
    """Raise `RunError` if a file is an input, a part of a run, or may be a recipe."""
    require_no_input(output)
    require_no_run_part(output)
    require_replaceable(output)


def require_no_input(output: Path) -> None:
    """Raise `RunError` if a file is an input within `protect_inputs`, under any name or link."""
    inputs = _inputs.get()
    if inputs is None or not os.path.isfile(output):
        return
    for path in (*_list_paths(inputs), *inputs.opened):
        if _is_same(output, path):
            what = "an input" if output == path else f"the input `{path}`"
        elif output.suffix not in _RESULTS and any(_is_same(each, path) for each in _list_folders(output)):
            what = f"in the input folder `{path}`"
        else:
            continue
        raise RunError(f"`{output}` would be lost: it is {what}", "give the output another name")


def require_no_run_part(output: Path) -> None:
    """Raise `RunError` if a file belongs to a run."""
    if not os.path.isfile(output):
        return
    real = output.resolve()
    for entry in (real, *real.parents):
        if _is_run(entry.parent) and any(fnmatch(entry.name, each) for each in _RUN_PARTS):
            raise RunError(f"`{output}` would be lost: it is a part of a run", "give the output another name")


def _is_run(folder: Path) -> bool:
    return os.path.isfile(folder / "run.json")


def _is_same(first: Path, second: Path) -> bool:
    try:
        return first.samefile(second)
    except (OSError, ValueError):  # most settings name no file
        return False


def _list_folders(file: Path) -> Iterator[Path]:
    """Yield the folders that hold a file or link, up to a run's, which holds exports too."""
    for path in (file.resolve(), file.parent.resolve() / file.name):
        for folder in path.parents:
            if _is_run(folder):
                break
            yield folder


def _list_paths(inputs: _Inputs) -> Iterator[Path]:
    """Yield the paths that the arguments name, themselves or through a recipe; some don't exist."""
    for each in inputs.given:
        if isinstance(each, Mapping):
            yield from _find_named(each, [Path(), *inputs.data])
            continue
        for path in _find_named(each, [Path()]):
            if path != Path():  # the working folder holds outputs, too
                yield path
            with suppress(OSError, ValueError, QuorateError):  # the command reports what is wrong with its input
                yield from _follow_recipe(path, inputs.data)


def _follow_recipe(path: Path, data: list[Path]) -> Iterator[Path]:
    """Yield the paths that a recipe file or a run names."""
    folders = [path.parent, *data]
    if _is_run(path):
        facts = json.loads((path / "run.json").read_bytes())
        if not isinstance(facts, dict):
            return
        folders = [*(Path(str(facts[key])) for key in ("recipe_folder", "data") if facts.get(key)), *data]
        yield from _find_named(list(facts.get("code_sha256", ())), folders)
        path = path / "recipe.toml"
    if path.suffix == ".toml" and path.is_file():  # a pipe can be read only once
        yield from _find_named(parse_toml(read_text(path)), folders)


def _find_named(value: Any, folders: list[Path]) -> Iterator[Path]:
    """Yield the paths that the texts in a nested value would name below some folders."""
    if isinstance(value, Mapping):
        for key, each in value.items():
            is_builtin = key == "name" and ":" not in str(each)  # the task `images` is no folder of that name
            if not is_builtin and not (isinstance(each, str) and each == "."):
                yield from _find_named(each, folders)
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _find_named(each, folders)
    elif isinstance(value, str | Path) and value:
        name = os.path.expanduser(value) if str(value).startswith("~/") else str(value)
        if ".py:" in name:
            name = name.rpartition(":")[0]
        pattern = name.replace("{party}", "*")
        for folder in folders:
            yield folder / name
            if glob.has_magic(pattern) and pattern.strip("*"):  # a lone star selects parameters
                yield from (folder / each for each in glob.iglob(pattern, root_dir=folder, recursive=True))
