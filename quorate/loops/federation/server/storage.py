"""The state that the server of loops stores in its run folder.

Frequent rounds are stored by time. After a crash, the workers have the newer model, and give it back.

The facts of a stored state have the keys `format` (2), `setup`, `record` and `seconds`. A state without `format`, of
0.5, has the record's fields beside the setup, and the states of one fragment without its number.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.trees import Tree, branch, leaves, map_tree
from quorate.engines.grpc.server_storage import ServerStore, newest_commit
from quorate.loops.federation.server.earlier_models import EarlierModels
from quorate.loops.federation.setup import Setup, to_worker
from quorate.loops.privacy.payments import NOISES
from quorate.programs.rounds.messages import Pace, Schedule
from quorate.programs.rounds.record import Record
from quorate.programs.rounds.scripts import Scripts

STORE = "federation"
"""The subfolder of a run with the server's state."""
_FORMAT = 2
_STREAM_SECONDS = 10.0  # between two stored states
_OUTER_SECONDS = 1.0  # the same with an outer optimizer, whose state no worker has
_DISK_SHARE = 0.05  # of the time, at most
_DISK_RATE = 1e7  # bytes in a second, on average at most


class Saved(NamedTuple):
    """A stored run, and the seconds that it has trained."""

    setup: Setup
    record: Record
    state: Tree
    seconds: float


def load_run(store: ServerStore) -> Saved | None:
    """Return the last stored state; None if there is none."""
    saved = store.checkpoint()
    return None if saved is None else _read_commit(saved.round, saved.state, saved.facts)


def read_run(folder: Path) -> Saved | None:
    """Like `load_run`, for a store that a server may be using."""
    saved = newest_commit(folder)
    return None if saved is None else _read_commit(saved.step, saved.shared, saved.facts[0])


def commit(store: ServerStore, saved: Saved) -> None:
    """Store a state in a folder whose server is not running."""
    store.commit(saved.record.version, saved.state, (), _describe(saved))
    store.flush()


def _read_commit(version: int, state: Tree, facts: Mapping[str, Any]) -> Saved:
    if facts.get("format", 1) > _FORMAT:
        raise RunError("this run was stored by a later version of quorate", "install that version")
    setup = Setup.model_validate(facts["setup"])
    setup.settings.require_valid()
    if "format" in facts:
        record = Record.model_validate(facts["record"])
        _read_mean_noise(record)
        return Saved(setup, record, state, facts["seconds"])
    record = Record(
        training=facts["training"],
        version=version,
        step=facts["step"],
        pace=Pace(period=setup.settings.period, fragments=1),
        is_over=facts["is_over"],
        workers=[to_worker(each) for each in facts["workers"]],
        scripts=Scripts(schedule=_read_pace(facts["pace"]), checksums=facts["checksums"]),
    )
    state = {**state, **{name: {"0": branch(state, name)} for name in ("outer", "downlink")}}
    return Saved(setup, record, state, facts["seconds"])


def _read_mean_noise(record: Record) -> None:
    """Keep the noise of a run of 0.9, which is the mean of the parties' wishes, and leaves nothing for validations."""
    parties, able, total = record.counts.pop("noise", (1.0, 0.0, 0.0))
    if round(able) == round(parties):
        record.counts[NOISES] = (parties, 0.0, ceil(total / parties * 10_000) / 10_000, 0.0)


def _read_pace(pace: Mapping[str, float]) -> Schedule:
    """Return the schedule of format 1, which has each scheduler's position at step 0, and its calls for each step."""
    count = max((int(name.split()[1]) + 1 for name in pace), default=0)
    numbers: dict[str, int | float] = {
        f"{each}.last_epoch": int(pace.get(f"origin {each}", 0)) for each in range(count)
    }
    return Schedule(numbers=numbers, calls=tuple(pace.get(f"rate {each}", 0.0) for each in range(count)))


class StateWriter:
    """Stores the server's state in a thread; all calls must come from one thread at a time."""

    def __init__(self, store: ServerStore, earlier: EarlierModels | None = None) -> None:
        self._store = store
        self._earlier = earlier
        self._pool = ThreadPoolExecutor(1, "state")
        self._writing: Future[None] | None = None
        self._due = 0.0
        self._keep_due = 0.0
        self._version: int | None = None
        self._parts: set[str] = set()  # of the stored state

    def store_if_due(self, saved: Saved, streams: bool, in_background: bool | None = None) -> None:
        """Store a state unless another one is recent.

        Args:
            in_background: Whether a thread writes a copy, so that the next rounds don't wait; by default for a stream.
        """
        if self._writing is not None and self._writing.done():
            self.flush()
        if self._writing is not None or time.monotonic() < self._due or saved.record.version == self._version:
            return
        pause = _STREAM_SECONDS if streams else _OUTER_SECONDS
        if not (streams if in_background is None else in_background):
            self._write(saved.record.version, saved.state, _describe(saved), pause)
            return
        # The codec's remainder would double the copy, and is of no use once the workers have a newer model.
        state = map_tree(Tensor.clone, {name: each for name, each in saved.state.items() if name != "exact"})
        self._writing = self._pool.submit(self._write, saved.record.version, state, _describe(saved), pause)

    def expect_other_model(self) -> None:
        """Store the next state at once, whatever its version is."""
        self.flush()
        self._version = None
        self._due = 0.0

    def keep_if_due(self, saved: Saved, in_background: bool) -> None:
        """Add a state's model to the earlier ones, if it is time for another one."""
        record = saved.record
        if self._earlier is None or time.monotonic() < self._keep_due:
            return
        if not self._earlier.is_due(record.step, saved.seconds, record.forecast_steps(saved.setup.settings.steps)):
            return
        self.flush()
        model = branch(saved.state, "model")
        self._keep_due = time.monotonic() + _find_least_pause(model)
        if in_background:
            copy = map_tree(Tensor.clone, model)
            self._writing = self._pool.submit(self._earlier.add, record.model_copy(deep=True), copy)
        else:
            self._earlier.add(record, model)

    def store(self, saved: Saved) -> None:
        """Store a state now, unless it is on the disk already."""
        self.flush()
        if saved.record.version != self._version or saved.state.keys() != self._parts:
            self._write(saved.record.version, saved.state, _describe(saved), 0.0)

    def flush(self) -> None:
        """Wait for the state that is being written, and raise its error."""
        writing, self._writing = self._writing, None
        if writing is not None:
            writing.result()

    def close(self) -> None:
        """End the thread."""
        self._pool.shutdown()

    def _write(self, version: int, state: Tree, facts: Mapping[str, Any], pause: float) -> None:
        began = time.monotonic()
        self._store.commit(version, state, (), facts)
        self._store.flush()
        self._version = version
        self._parts = set(state)
        self._due = began + max(pause, (time.monotonic() - began) / _DISK_SHARE, _find_least_pause(state))


def _find_least_pause(state: Tree) -> float:
    """Return the seconds between two writes of a state, so that fast rounds don't cause more traffic than slow ones."""
    return sum(each.nbytes for _, each in leaves(state)) / _DISK_RATE


def _describe(saved: Saved) -> dict[str, Any]:
    setup = saved.setup.model_dump(mode="json")
    return {"format": _FORMAT, "setup": setup, "record": saved.record.model_dump(mode="json"), "seconds": saved.seconds}
