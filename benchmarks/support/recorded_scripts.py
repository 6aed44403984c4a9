"""Runs a training script in forked processes, and records its steps, output and saves from outside.

Each record has a *count*: Quorate's clock if the script has entered `quorate.distributed`, and else its own steps.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import io
import json
import multiprocessing
import os
import runpy
import shutil
import signal
import socket
import sys
import time
import tomllib
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

_FORK = multiprocessing.get_context("fork")
_GRACE = 15.0  # seconds that the other ranks get to end after one has failed


@dataclass
class Printed:
    """A number that a script prints.

    Args:
        pattern: A regular expression for the line, whose group is the number.
        kind: "held_out", "mean" (of training batches), or "count", which must equal that of one process.
        better: "lower" or "higher".
        tolerance: The least relative deviation that counts as a difference.
        in_pass: Whether it is printed every few batches, and so less often if the script splits its data.
    """

    name: str
    pattern: str
    kind: str
    better: str = "lower"
    tolerance: float = 0.05
    in_pass: bool = False


@dataclass
class Case:
    """A script's folder, and the settings of its `case.toml`.

    Args:
        source: The script's origin.
        arguments: Its command line, in which "{seed}" is replaced. The variable SEED has the seed, too.
        imports: Modules that are imported once, before the ranks are forked.
        saves: Patterns of the files that it always writes.
        best_saves: Patterns of the files that it writes whenever the validation has improved.
        splits_data: Whether it divides its data among the ranks by itself, as with a `DistributedSampler`.
        stops_early: Whether its length depends on the validation.
    """

    folder: Path
    source: str = ""
    arguments: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    imports: list[str] = field(default_factory=list)
    printed: list[Printed] = field(default_factory=list)
    saves: list[str] = field(default_factory=list)
    best_saves: list[str] = field(default_factory=list)
    splits_data: bool = False
    stops_early: bool = False

    @classmethod
    def read(cls, folder: Path) -> Case:
        settings = tomllib.loads((folder / "case.toml").read_text())
        printed = [Printed(**each) for each in settings.pop("printed", [])]
        return cls(folder, printed=printed, **settings)


@dataclass
class Record:
    """What one rank has done.

    Args:
        optimizers: For each optimizer, its parameters' shapes, and the count and learning rates of each step.
        events: The count, "print" or "save", and the line or the path.
        error: The exception that has ended the script.
        has_remedy: Whether that is a `QuorateError` with a hint.
        files: For each saved file, its entries' shapes and integers, or the error of loading it. Only on rank 0.
        count: The last count.
        ended: The time at which the script has ended.
        package: The folder from which Quorate was imported.
    """

    optimizers: list[dict[str, Any]] = field(default_factory=list)
    events: list[tuple[int, str, str]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    error: str = ""
    has_remedy: bool = False
    files: dict[str, dict[str, Any] | str] = field(default_factory=dict)
    count: int = 0
    ended: float = float("inf")
    package: str = ""


def _find_clock() -> Any:
    """Return the clock of the open `quorate.distributed`, or None. Reading `loop.steps` would change its warnings."""
    module = sys.modules.get("quorate.loops.distributed")
    if module is None or not module.ACTIVE.get():
        return None
    _, loop = module.ACTIVE.get()[-1]
    return loop._script.clock


def _make_audit_hook(note_path: Callable[[Any], None]) -> Callable[[str, tuple[Any, ...]], None]:
    """Return a hook that reports written files. A method would be slower, and each `id()` calls the hook."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and "w" in (arguments[1] or ""):
            note_path(arguments[0])
        elif event in ("os.rename", "os.link"):
            note_path(arguments[1])

    return hook


class _Recorder:
    """The hooks of one rank. None of them is on the stack while Quorate runs, since it inspects its callers."""

    def __init__(self, work: Path) -> None:
        self.record = Record()
        self._work = work
        self._clock: Any = None
        self._steps = 0
        self._optimizers: dict[torch.optim.Optimizer, dict[str, Any]] = {}
        self._open_writer = torch.serialization._open_zipfile_writer
        self._show_warning = warnings.showwarning
        register_optimizer_step_pre_hook(self._note_step)  # runs before Quorate raises the rate
        torch.serialization._open_zipfile_writer = self._note_torch_save
        warnings.showwarning = self._note_warning
        sys.addaudithook(_make_audit_hook(self._note_path))
        sys.stdout = _Stream(sys.stdout, self)
        sys.stderr = _Stream(sys.stderr, self)

    @property
    def count(self) -> int:
        return self._steps if self._clock is None else self._clock.time

    def note(self, kind: str, text: str) -> None:
        self.record.events.append((self.count, kind, text))

    def _note_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        groups = optimizer.param_groups
        if optimizer not in self._optimizers:
            shapes = [list(each.shape) for group in groups for each in group["params"]]
            self._optimizers[optimizer] = {"shapes": shapes, "steps": []}
            self.record.optimizers.append(self._optimizers[optimizer])
        steps = self._optimizers[optimizer]["steps"]
        self._clock = _find_clock() or self._clock
        self._steps = len(steps)
        steps.append((self.count, [float(group["lr"]) for group in groups]))
        self._steps += 1

    def _note_torch_save(self, target: Any) -> Any:
        self._note_path(target)
        return self._open_writer(target)

    def _note_path(self, target: Any) -> None:
        if isinstance(target, str | os.PathLike):
            path = Path(os.path.relpath(target, self._work))
            if not path.parent.name.startswith("."):  # a temporary file counts when it gets its name
                self.note("save", str(path))

    def _note_warning(self, message: Any, category: type[Warning], *more: Any) -> None:
        if any(each.__name__ == "QuorateWarning" for each in category.__mro__):
            self.record.warnings.append(str(message))
        self._show_warning(message, category, *more)


class _Stream(io.TextIOBase):
    """An output stream that records each line."""

    encoding = "utf-8"

    def __init__(self, stream: TextIO, recorder: _Recorder) -> None:
        self._stream = stream
        self._recorder = recorder
        self._unfinished = ""

    def fileno(self) -> int:
        return self._stream.fileno()

    def write(self, text: str) -> int:
        self._stream.write(text)
        self._stream.flush()
        *lines, self._unfinished = (self._unfinished + text).split("\n")
        for line in lines:
            self._recorder.note("print", line.rpartition("\r")[2])
        return len(text)


def _flatten(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the entries of a checkpoint: a tensor's shape, an integer itself, and None for the rest."""
    if isinstance(value, torch.nn.Module):
        value = value.state_dict()
    if isinstance(value, list | tuple):
        value = dict(enumerate(value))
    if isinstance(value, Mapping):
        for key, each in value.items():
            yield from _flatten(each, f"{path}/{key}")
    elif isinstance(value, torch.Tensor):
        yield path, list(value.shape) if value.isfinite().all() else "not finite"
    else:
        yield path, value if isinstance(value, int) else None


def _describe_file(path: Path) -> dict[str, Any] | str:
    try:
        if path.suffix == ".json":
            loaded = json.loads(path.read_text())
        elif path.suffix == ".safetensors":
            loaded = importlib.import_module("safetensors.torch").load_file(path)
        elif path.read_bytes().startswith(b"\x89PNG"):
            loaded = importlib.import_module("PIL.Image").open(path).convert("RGB").size
        else:
            loaded = torch.load(path, weights_only=False)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return dict(_flatten(loaded))


def _run_rank(case: Case, script: Path, seed: int, out: Path, rank: int, group: dict[str, str], may_score: Any) -> None:
    os.setpgid(0, 0)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    atexit._clear()
    with (out / f"rank{rank}.log").open("w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    # `python -m` has put the checkout before PYTHONPATH.
    chosen = [os.path.abspath(each) for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each]
    sys.path[:0] = [str(case.folder), *chosen]
    # Otherwise each rank may compile Quorate's modules anew.
    sys.pycache_prefix = str(case.folder.parent / "logs" / "bytecode")
    sys.dont_write_bytecode = False
    work = out / "work"
    os.chdir(work)
    os.environ |= {"SEED": str(seed), **case.environment, **group}
    sys.argv = [str(script), *(each.replace("{seed}", str(seed)) for each in case.arguments)]
    # Forks inherit their generators, but the processes of an unseeded script must differ.
    torch.seed()
    np.random.seed()
    recorder = _Recorder(work)
    record = recorder.record
    try:
        variables = runpy.run_path(str(script), run_name="__main__")
        record.ended = time.time()
        if rank == 0:
            may_score.wait()
            _score(case, variables, record)
    except BaseException as error:
        record.ended = min(record.ended, time.time())
        record.error = f"{type(error).__name__}: {error}"
        is_ours = any(each.__name__ == "QuorateError" for each in type(error).__mro__)
        record.has_remedy = is_ours and bool(getattr(error, "hint", None))
        traceback.print_exc()
    record.count = recorder.count
    if "quorate" in sys.modules:
        record.package = sys.modules["quorate"].__path__[0]
    if not record.error:
        atexit._run_exitfuncs()
    (out / f"rank{rank}.json").write_text(json.dumps(asdict(record)))
    os._exit(bool(record.error))


def _score(case: Case, variables: dict[str, Any], record: Record) -> None:
    """Load the saved files, and run the case's `score.py` with the script's variables."""
    for path in sorted(Path().rglob("*")):
        if any(fnmatch(str(path), each) for each in case.saves + case.best_saves):
            record.files[str(path)] = _describe_file(path)
    if (case.folder / "score.py").exists():
        runpy.run_path(str(case.folder / "score.py"), variables)


def run_script(case: Case, variant: str, seed: int, workers: int, out: Path, timeout: float) -> list[Record]:
    """Run `variant`.py with torchrun's environment. The folder `out` is replaced by the logs, records and files."""
    shutil.rmtree(out, ignore_errors=True)
    (out / "work").mkdir(parents=True)
    for path in case.folder.glob("inputs/*"):
        (out / "work" / path.name).symlink_to(path)
    for name in ["torch._dynamo", *case.imports]:  # the first optimizer imports the compiler
        importlib.import_module(name)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    gc.freeze()  # or each rank would search and copy the objects of these modules
    may_score = _FORK.Event()
    processes = []
    for rank in range(workers):
        group = {}
        if workers > 1:
            group = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": workers, "LOCAL_WORLD_SIZE": workers}
            group |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "GLOO_SOCKET_IFNAME": "lo"}
        texts = {name: str(each) for name, each in group.items()}
        arguments = (case, case.folder / f"{variant}.py", seed, out, rank, texts, may_score)
        processes.append(_FORK.Process(target=_run_rank, args=arguments))
    deadline = time.monotonic() + timeout
    try:
        for process in processes:
            process.start()
        while any(each.exitcode is None for each in processes) and time.monotonic() < deadline:
            if all(each.exitcode is not None for each in processes[1:]):
                may_score.set()
            if any(each.exitcode for each in processes):
                deadline = min(deadline, time.monotonic() + _GRACE)
            time.sleep(0.1)
    finally:
        codes = [each.exitcode for each in processes]
        for process in processes:
            if process.pid is not None:
                with suppress(ProcessLookupError):  # its loaders' workers end with it
                    os.killpg(process.pid, signal.SIGKILL)
                process.join()
    return [read_record(out, rank, code) for rank, code in enumerate(codes)]


def read_record(out: Path, rank: int, exit_code: int | None = None) -> Record:
    """Return a rank's record, or one with an error if the rank has left none."""
    path = out / f"rank{rank}.json"
    if path.exists():
        return Record(**json.loads(path.read_text()))
    return Record(error="it did not end" if exit_code is None else f"it ended with the status {exit_code}")
