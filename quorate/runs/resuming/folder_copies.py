"""Keeps a copy of the run folder on each machine of a cluster that has no shared file system.

A copy holds the checkpoints of the ranks that run there; the entry `rank` of its `run.json` names the rank that writes
to that file. The folder of rank 0, which has no such entry, gets the result.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from typing import Any, NamedTuple

from torch.distributed.distributed_c10d import Store

from quorate.core import checkpoint
from quorate.core.errors import RunError
from quorate.core.files import write_atomically, write_json
from quorate.engines import PeerError
from quorate.runs import run_folder

_POLL = 0.05  # seconds between two reads of the store


class Copy(NamedTuple):
    """A summary of one machine's copy of a run folder.

    Args:
        facts: the content of `run.json`; {} if there is no run.
        recipe: the text of `recipe.toml`.
        step: the step of the latest checkpoint for which the machine has a file.
    """

    facts: dict[str, Any]
    recipe: str
    step: int


def read_local_copy(where: Path) -> Copy:
    """Summarise this machine's copy of a run folder."""
    if not (where / "run.json").exists():
        return Copy({}, "", 0)
    facts = run_folder.read(where)
    steps = [step for step, _ in checkpoint.files(where / "checkpoints", int(facts["workers"]))]
    facts["error"] = None  # which may hold data
    return Copy(dict(facts), (where / "recipe.toml").read_text(encoding="utf-8"), max(steps, default=0))


def exchange_copies(store: Store, rank: int, size: int, mine: Copy, timeout: float) -> list[Copy]:
    """Exchange the summaries of the run folder among all ranks through the store, and return them by rank.

    Raises:
        RunError: if no machine has the run, or the folders belong to different runs.
    """
    copies = _gather_copies(store, rank, size, mine, timeout)
    began = {_identify(copy.facts): other for other, copy in enumerate(copies) if copy.facts}
    if not began:
        raise RunError("no machine has a run folder of this name", "give the folder that `quorate run` printed")
    if len(began) > 1:
        runs = ", ".join(f"that of rank {other} began at {when}" for (when, _), other in sorted(began.items()))
        raise RunError(
            f"the machines have folders of different runs: {runs}", "move the folders of the other runs away"
        )
    return copies


def _gather_copies(store: Store, rank: int, size: int, mine: Copy, timeout: float) -> list[Copy]:
    store.set(f"copy/{rank}", json.dumps(mine))
    keys = [f"copy/{each}" for each in range(size)]
    _wait_until(lambda: store.check(keys), timeout, f"rank {rank}: not all ranks have reported their copies of the run")
    copies = [Copy(*json.loads(each)) for each in store.multi_get(keys)]
    store.add("copies read", 1)
    if rank == 0:  # whose process may hold the store, and may end now
        _wait_until(lambda: store.add("copies read", 0) == size, timeout, "not all ranks have read the copies")
    return copies


def _identify(facts: Mapping[str, Any]) -> tuple[str, str]:
    """Return what tells a run from others; those of releases before 0.5 have only their time."""
    return str(facts["started"]), str(facts.get("identifier"))


def newest_copy(copies: list[Copy]) -> Copy:
    """Return the copy with the latest checkpoint; the first one in case of a tie."""
    return max((copy for copy in copies if copy.facts), key=lambda copy: copy.step)


def write_copy(where: Path, copy: Copy, rank: int) -> None:
    """Write a copy's `recipe.toml` and `run.json` to a folder, and mark the folder as belonging to `rank`."""
    where.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(where / "recipe.toml", copy.recipe.encode())
    facts = {name: each for name, each in copy.facts.items() if name != "rank"}
    write_json(where / "run.json", facts | ({"rank": rank} if rank else {}))


def publish(where: Path, store: Store) -> None:
    """Publish rank 0's run folder in the store, with a token by which other ranks can tell if they share it."""
    mark = token_hex(16)
    (where / "lock").write_text(mark)
    store.set("folder", json.dumps({"folder": str(where), "copy": read_local_copy(where), "mark": mark}))


def receive_run_folder(
    store: Store,
    rank: int,
    size: int,
    timeout: float,
    where: Path | None = None,
    check: Callable[[], None] = lambda: None,
) -> Path:
    """Wait for rank 0's run folder and return its path here; without a shared file system, create a copy first.

    Args:
        where: the local folder; None: the same path as on rank 0.
        check: function that raises an error if rank 0 can't begin the run.

    Raises:
        RunError: on all ranks, if a machine's folder holds another run, whose checkpoints this one would continue.
    """

    def is_published() -> bool:
        """Call `check`, then return whether rank 0 has announced the run folder in the store."""
        check()
        return bool(store.check(["folder"]))

    _wait_until(is_published, timeout, f"rank {rank}: rank 0 has not begun the run")
    shown = json.loads(store.get("folder"))
    where = where or Path(shown["folder"])
    mark = where / "lock"
    is_foreign = False
    if rank and not (mark.exists() and mark.read_text() == shown["mark"]):
        copy = Copy(*shown["copy"])
        is_foreign = _holds_other_run(where, copy)
        if not is_foreign:
            write_copy(where, copy, rank)
    store.set(f"has folder/{rank}", "foreign" if is_foreign else "")  # the last rank to write a copy holds it
    keys = [f"has folder/{each}" for each in range(size)]
    _wait_until(lambda: store.check(keys), timeout, f"rank {rank}: not all ranks have received the run's folder")
    foreign = [other for other, each in enumerate(store.multi_get(keys)) if each]
    if foreign:
        store.add("refusals", 1)
        if rank == 0:  # whose process may hold the store
            _wait_until(lambda: store.add("refusals", 0) == size, timeout, "not all ranks have read the refusal")
        raise RunError(
            f"on the machine of rank {foreign[0]}, `{where}` already holds another run",
            "name another folder with --out; to continue that run, move rank 0's folder away and use `quorate resume`",
        )
    return where


def share_result(store: Store, rank: int, size: int, result: dict[str, Any], timeout: float) -> dict[str, Any]:
    """Return rank 0's result on all ranks. Its last evaluation may take any time, and torchrun ends all if it fails."""
    if rank == 0:  # whose process may hold the store, and may end now
        store.set("result", json.dumps(result))
        with suppress(PeerError):  # some programs finish without a lost rank
            _wait_until(lambda: store.add("results read", 0) == size - 1, timeout, "not all ranks have read the result")
        return result
    _wait_until(lambda: store.check(["result"]), math.inf, "rank 0 has no result")
    shared = dict(json.loads(store.get("result")))
    store.add("results read", 1)
    return shared


def _holds_other_run(where: Path, copy: Copy) -> bool:
    """Return whether a folder has the record of another run, or checkpoints of an unknown one."""
    if (where / "run.json").exists():
        return _identify(run_folder.read(where)) != _identify(copy.facts)
    return any(where.glob("checkpoints/*"))


def _wait_until(condition: Callable[[], bool], timeout: float, otherwise: str) -> None:
    """Poll until the condition holds; after `timeout` seconds, raise PeerError with the text `otherwise`."""
    until = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > until:
            raise PeerError(f"{otherwise} within {timeout:g} seconds")
        time.sleep(_POLL)
