"""Checkpoints: the state of all ranks at the end of a step, in safetensors files that are complete or absent.

A checkpoint has one file per writer: the simulator writes one for all ranks, each real process one of its own. It is
complete when the files of all writers exist, so writers need not wait for one another.

Keys:
    shared/NAME: a tensor that is equal on all workers; in the first writer's file and, on a cluster without a common
        file system, in one file on each machine.
    own/RANK/NAME: a tensor of one worker.
    quorate: in the file's metadata, JSON: `step`, `writer`, `writers`, `same`, the tensors that equal another one,
        `facts`, such as clocks and traffic, `run`, the `identifier` of the run whose folder holds the checkpoints, and
        `shares_nothing`, which is true if no file has a shared tensor.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.tensor_files import read_tensors, write_tensors
from quorate.core.trees import Tree, leaves, nest

_NAME = re.compile(r"step-(\d{8})\.(\d+)-of-(\d+)\.safetensors")
_KEPT = 2  # complete checkpoints
_MISSHAPEN = (LookupError, ValueError, TypeError, AttributeError, RecursionError)


@dataclass(frozen=True)
class Checkpoint:
    """The training state at the end of a step.

    Args:
        step: number of completed steps.
        shared: state that is equal on all ranks.
        own: each rank's own state, by rank.
        facts: JSON values by writer, e.g. clocks and sums of the trace.
    """

    step: int
    shared: Tree
    own: Mapping[int, Tree]
    facts: Sequence[Mapping[str, Any]]


def checkpoint_path(folder: Path, step: int, writer: int, writers: int) -> Path:
    """Return the path of one writer's checkpoint file for a step."""
    return folder / f"step-{step:08d}.{writer}-of-{writers}.safetensors"


def write(
    folder: Path,
    step: int,
    writer: int,
    writers: int,
    shared: Tree,
    own: Mapping[int, Tree],
    facts: Mapping[str, Any],
    *,
    with_shared: bool | None = None,
    complete: Callable[[int], int] | None = None,
) -> None:
    """Write one writer's checkpoint file, and delete its files older than the last two complete checkpoints.

    Args:
        own: the state of this writer's ranks.
        facts: JSON values to store in the file's metadata.
        with_shared: whether this file holds the shared state; None: only if this is the first writer.
        complete: callback that is called with the step once the file exists, and returns the last step that all writers
            have saved; None: all writers write to this folder.
    """
    tensors: dict[str, Tensor] = {}
    same: dict[str, str] = {}
    places: dict[tuple[Any, ...], str] = {}
    named = [(f"shared/{name}", tensor) for name, tensor in leaves(shared)]
    shares_nothing = not named
    if not (writer == 0 if with_shared is None else with_shared):
        named = []
    for rank, tree in own.items():
        named += [(f"own/{rank}/{name}", tensor) for name, tensor in leaves(tree)]
    for name, tensor in named:
        place = (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype)
        if tensor.numel() and place in places:
            same[name] = places[place]
        else:
            places[place] = name
            tensors[name] = tensor
    metadata = {"step": step, "writer": writer, "writers": writers, "same": same, "facts": dict(facts)}
    metadata |= {"run": _identify_run(folder), "shares_nothing": shares_nothing}
    folder.mkdir(parents=True, exist_ok=True)
    write_tensors(checkpoint_path(folder, step, writer, writers), tensors, {"quorate": json.dumps(metadata)})
    if complete is None:
        _remove_old(folder, writer, writers, steps(folder, writers))
    else:
        last = complete(step)
        _remove_old(
            folder, writer, writers, [each for each in list_writer_steps(folder, writer, writers) if each <= last]
        )


def _identify_run(folder: Path) -> str | None:
    """Return the identifier of the run that a folder of checkpoints belongs to; None before release 0.5."""
    try:
        return str(json.loads((folder.parent / "run.json").read_bytes())["identifier"])
    except (OSError, *_MISSHAPEN):
        return None


def _remove_old(folder: Path, writer: int, writers: int, complete: Sequence[int]) -> None:
    """Delete a writer's files that are older than the last two of the `complete` steps."""
    if len(complete) >= _KEPT:  # older files belong to an incomplete checkpoint, or to one too many
        for step in {int(match[1]) for match in _match_file_names(folder)}:
            if step < complete[-_KEPT]:
                checkpoint_path(folder, step, writer, writers).unlink(missing_ok=True)


def _match_file_names(folder: Path) -> list[re.Match[str]]:
    """Return a regex match (step, writer, writers) for each checkpoint file in a folder."""
    return [match for match in (_NAME.fullmatch(path.name) for path in folder.glob("step-*")) if match]


def steps(folder: Path, writers: int) -> list[int]:
    """Return the steps that have a checkpoint file from all `writers` writers, in ascending order."""
    written: dict[int, int] = {}
    for match in _match_file_names(folder):
        if int(match[3]) == writers:
            written[int(match[1])] = written.get(int(match[1]), 0) + 1
    return sorted(step for step, count in written.items() if count == writers)


def list_writer_steps(folder: Path, writer: int, writers: int) -> list[int]:
    """Return the steps for which one writer's file exists, in ascending order."""
    return sorted(
        int(match[1]) for match in _match_file_names(folder) if (int(match[2]), int(match[3])) == (writer, writers)
    )


def files(folder: Path, writers: int) -> set[tuple[int, int]]:
    """Return (step, writer) for each file in the folder that belongs to a checkpoint with `writers` writers."""
    return {(int(match[1]), int(match[2])) for match in _match_file_names(folder) if int(match[3]) == writers}


def latest(folder: Path, writers: int) -> Checkpoint | None:
    """Read the last complete checkpoint; None if there is none.

    Raises:
        QuorateError: if one of its files can't be read.
    """
    complete = steps(folder, writers)
    return read(folder, complete[-1], writers) if complete else None


def available(folder: Path, writers: int) -> Checkpoint | None:
    """Read the last complete checkpoint, or else the last partial one that includes the shared state.

    Returns:
        The checkpoint, or None if no file holds the shared state. `own` and `facts` cover only the writers whose files
        are in the folder.
    """
    if (complete := latest(folder, writers)) is not None:
        return complete
    held = files(folder, writers)
    for step in sorted({step for step, _ in held}, reverse=True):
        present = [writer for at, writer in sorted(held) if at == step]
        parts = [read(folder, step, writers, only=writer) for writer in present]
        shared = next((part.shared for part in parts if part.shared), None)
        if shared is None and _shares_nothing(checkpoint_path(folder, step, present[0], writers)):
            shared = {}
        if shared is not None:
            own = {rank: tree for part in parts for rank, tree in part.own.items()}
            return Checkpoint(step, shared, own, [facts for part in parts for facts in part.facts])
    return None


def _shares_nothing(path: Path) -> bool:
    """Return whether a file says that its program has no shared state."""
    with safe_open(path, framework="pt") as file:
        return bool(json.loads(file.metadata()["quorate"]).get("shares_nothing"))


def read(folder: Path, step: int, writers: int, only: int | None = None) -> Checkpoint:
    """Read a checkpoint.

    Args:
        only: index of the only writer whose file is read; that file may lack the shared state.

    Raises:
        QuorateError: naming the file that is cut short or damaged.
    """
    shared: dict[str, Tensor | Tree] = {}
    own: dict[int, Tree] = {}
    facts = []
    for writer in range(writers) if only is None else [only]:
        path = checkpoint_path(folder, step, writer, writers)
        try:
            held, texts = read_tensors(path)
            metadata = json.loads(texts["quorate"])
            held |= {name: held[origin] for name, origin in dict(metadata["same"]).items()}
            if (metadata["step"], metadata["writer"], metadata["writers"]) != (step, writer, writers):
                raise ValueError("it belongs to another step or writer")
            facts.append(dict(metadata["facts"]))
            _split_shared_and_own(held, shared, own)
        except (SafetensorError, OSError, *_MISSHAPEN) as error:
            raise QuorateError(
                f"checkpoint {path} is cut short or damaged ({type(error).__name__}: {error})",
                "remove this file to go back to the checkpoint before it, then `quorate resume` again",
            ) from error
        run = _identify_run(folder)
        if run is not None and metadata.get("run") not in (None, run):
            raise QuorateError(
                f"checkpoint {path} belongs to another run",
                "move it away; to begin with another run's model, set `weights` in [task]",
            )
    return Checkpoint(step, shared, own, facts)


def _split_shared_and_own(held: Mapping[str, Tensor], shared: dict[str, Tensor | Tree], own: dict[int, Tree]) -> None:
    """Sort one file's tensors into the shared state and the per-rank state, updating both dicts in place."""
    equal: dict[str, Tensor] = {}
    by_rank: dict[int, dict[str, Tensor]] = {}
    for name, tensor in held.items():
        if name.startswith("own/"):
            _, rank, rest = name.split("/", 2)
            by_rank.setdefault(int(rank), {})[rest] = tensor
        else:
            equal[name.removeprefix("shared/")] = tensor
    shared |= nest(equal)
    own |= {rank: nest(flat) for rank, flat in by_rank.items()}
