"""Finds and distributes the checkpoint from which all real workers resume, whichever machines have its files.

Without a shared file system, a machine has only the files of the ranks that ran there. A rank that lacks its file,
because it is new or has moved, receives it from another rank. If the number of workers changes, rank 0 receives all
files. `lost_checkpoints` says when a run can do without the files of lost machines. Parties that hold
their own columns of the data never receive one another's files.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from math import prod
from pathlib import Path

import torch
import torch.distributed as dist

from quorate.core import checkpoint
from quorate.core.checkpoint import Checkpoint
from quorate.core.errors import QuorateError, RunError
from quorate.core.files import write_atomically
from quorate.core.trees import Tree, flatten, nest
from quorate.engines.processes.json_gathering import gather_json
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.resuming.lost_checkpoints import last_complete_step, replace_lost
from quorate.runs.resuming.resizing import resize

_METRICS = "metrics.jsonl"
_MAX_BYTES = 1 << 36  # of a file or of shared state, that a rank accepts from another one

Files = Sequence[Collection[tuple[int, int]]]
"""For each rank, the (step, writer) pairs of the checkpoint files in its folder."""


def common_checkpoint(where: Path, recipe: Recipe, rank: int, size: int) -> Checkpoint | None:
    """Return the latest checkpoint that is complete across all machines, or None; every rank must call this.

    Raises:
        RunError: on all ranks, if missing files held state that exists nowhere else.
    """
    files = _gather_file_lists(where, recipe, size)
    step = last_complete_step(set().union(*files), size)
    if step is None:
        return None
    _send_missing_files(where, recipe, size, step, {each: [each] for each in range(size)}, files)
    _remove_stale_rank_files(where, rank, size)
    saved = checkpoint.read(where / "checkpoints", step, size, only=rank)
    held, own, facts = flatten(saved.shared) if rank == 0 else {}, saved.own, saved.facts
    del saved  # on another machine than rank 0's, with its own copy of the shared state
    return Checkpoint(step, _broadcast_state(held, rank), own, facts)


def _broadcast_state(held: Mapping[str, torch.Tensor], rank: int) -> Tree:
    """Broadcast rank 0's tensors to all ranks without making an extra copy; every rank must call this.

    Raises:
        RunError: if rank 0 announces anything other than tensors of a bounded size.
    """
    described = [[name, str(each.dtype).removeprefix("torch."), list(each.shape)] for name, each in held.items()]
    announced = gather_json(described, "the tensors of the shared state")[0]
    try:
        kinds = {str(name): (vars(torch)[dtype], torch.Size(shape)) for name, dtype, shape in announced}
        if not all(isinstance(dtype, torch.dtype) and min(shape, default=0) >= 0 for dtype, shape in kinds.values()):
            raise ValueError("a dtype or a shape is invalid")
    except (KeyError, TypeError, ValueError) as error:
        raise RunError(f"rank 0 announces a shared state that does not consist of tensors: {error}") from error
    _require_bounded(max(1, sum(prod(shape) * dtype.itemsize for dtype, shape in kinds.values())), "of shared state")
    if rank != 0:
        held = {name: torch.empty(shape, dtype=dtype) for name, (dtype, shape) in kinds.items()}
    for tensor in held.values():
        if tensor.numel():
            dist.broadcast(tensor.view(-1).view(torch.uint8), 0)
    return nest(held)


def resize_together(where: Path, recipe: Recipe, rank: int, size: int, log: Callable[[str], None]) -> None:
    """Change a run to `size` workers, on rank 0 after it has received all checkpoint files; every rank calls this.

    Args:
        log: callback that rank 0 calls with each piece of state that the change discards.

    Raises:
        RunError: on all ranks, if the program can't continue with `size` workers.
    """
    before = int(run_folder.read(where)["workers"])
    files = _gather_file_lists(where, recipe, before, replace=False)
    step = last_complete_step(set().union(*files), before)
    if step is None:  # those of lost machines are missing
        step = max((step for step, _ in set().union(*files)), default=0)
    held = [writer for writer in range(before) if any((step, writer) in each for each in files)]
    _send_missing_files(where, recipe, before, step, {0: held}, files)

    def resize_here() -> None:
        """Resize the run in this rank's folder to `size` workers, and log the state that is discarded."""
        for lost in resize(where, size):
            log(f"changing to {size} workers discards: {lost}")

    _run_on_one_rank(0, resize_here)
    text = (where / "recipe.toml").read_text(encoding="utf-8")
    decided = gather_json(text if rank == 0 else "", "the recipe")[0]
    if rank == int(run_folder.read(where).get("rank", 0)) and rank:
        write_atomically(where / "recipe.toml", decided.encode())
        run_folder.update(where, {"workers": size})
    gather_json(None, "nothing")  # before anybody reads them


def _run_on_one_rank(chosen: int, act: Callable[[], None]) -> None:
    """Call `act` on the chosen rank only; every rank must call this.

    Raises:
        RunError: on all ranks, if `act` raised a `QuorateError`.
    """
    refused = None
    if dist.get_rank() == chosen:
        try:
            act()
        except QuorateError as error:
            refused = [error.problem, error.hint]
    if (found := gather_json(refused, "an error")[chosen]) is not None:
        raise RunError(*found)


def _gather_file_lists(where: Path, recipe: Recipe, size: int, replace: bool = True) -> Files:
    """Gather from each rank the list of checkpoint files in its folder.

    Args:
        replace: whether to recreate the files of lost ranks, or of those with an outdated folder.
    """

    def gather() -> Files:
        """All-gather each rank's checkpoint files as a set of `(step, writer)` pairs."""
        found = gather_json(sorted(checkpoint.files(where / "checkpoints", size)), "the list of checkpoints")
        return [{(int(step), int(writer)) for step, writer in each} for each in found]

    files = gather()
    everywhere = set[tuple[int, int]]().union(*files)
    if not replace or not everywhere or last_complete_step(everywhere, size) is not None:
        return files
    usable = gather_json(_find_usable_step(where, size), "the newest usable checkpoint")
    newest = max(usable) or max(everywhere)[0]
    source = max(range(len(files)), key=lambda rank: (usable[rank], len(files[rank])))
    lost = [writer for writer in range(size) if (newest, writer) not in everywhere]
    _run_on_one_rank(source, lambda: replace_lost(where, recipe, size, lost))
    return gather()


def _find_usable_step(where: Path, size: int) -> int:
    """Return the last step whose shared state is in this folder; 0 if there is none."""
    saved = checkpoint.available(where / "checkpoints", size)
    return 0 if saved is None else saved.step


def _send_missing_files(
    where: Path, recipe: Recipe, size: int, step: int, needed: Mapping[int, Collection[int]], files: Files
) -> None:
    """Send the files of a checkpoint to the ranks that lack them, each from the first rank that has it.

    Args:
        needed: for each receiving rank, the ranks whose files it needs.

    Raises:
        RunError: on all ranks, if a file is missing and the parties must not see one another's state.
    """
    missing = [(to, writer) for to, writers in needed.items() for writer in writers if (step, writer) not in files[to]]
    if recipe.plan(size).by_columns:
        if missing:
            raise RunError(
                f"rank {missing[0][0]} lacks its checkpoint of step {step}, and other parties are not allowed to hold a"
                " copy",
                "restore the file from a backup, or begin a new run",
            )
        return
    for receiver, writer in missing:
        source = next(rank for rank, each in enumerate(files) if (step, writer) in each)
        _send(checkpoint.checkpoint_path(where / "checkpoints", step, writer, size), source, receiver)
    metrics = where / _METRICS
    have_metrics = gather_json(metrics.exists() and metrics.stat().st_size > 0, "whether there are metrics")
    if not have_metrics[0] and any(have_metrics):  # rank 0 is on another machine now
        _send(metrics, have_metrics.index(True), 0)


def _send(path: Path, source: int, receiver: int) -> None:
    """Copy a file from rank `source` to the same path on rank `receiver`."""
    rank = dist.get_rank()
    if rank == source:
        content = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8)
        dist.send(torch.tensor([len(content)]), receiver)
        dist.send(content, receiver)
    elif rank == receiver:
        length = torch.tensor([0])
        dist.recv(length, source)
        _require_bounded(int(length), f"of `{path.name}`")
        content = torch.empty(int(length), dtype=torch.uint8)
        dist.recv(content, source)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, content.numpy().tobytes())


def _require_bounded(length: int, what: str) -> None:
    """Raise RunError unless a length announced by another rank is between 1 byte and the size limit."""
    if not 0 < length <= _MAX_BYTES:
        raise RunError(f"another rank announced {length} bytes {what}; the allowed range is 1 to {_MAX_BYTES}")


def _remove_stale_rank_files(where: Path, rank: int, size: int) -> None:
    """Delete checkpoint files of ranks that now write to another folder, so that this folder does not look outdated."""
    holder = int(run_folder.read(where).get("rank", 0))
    holders = gather_json(holder, "the holder of a folder")
    if rank == holder:
        for step, writer in checkpoint.files(where / "checkpoints", size):
            if holders[writer] != holder:
                checkpoint.checkpoint_path(where / "checkpoints", step, writer, size).unlink(missing_ok=True)
