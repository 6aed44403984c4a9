"""The results of the check, and the file that a user can send to others.

Nothing gets into that file unless it is listed here. Messages of errors never do, since they may have any text. An
error is described by its type, and by the modules and lines of Quorate and PyTorch in its traceback.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch

from quorate.cli.machine_check.model import SIZES
from quorate.core.library_files import PACKAGE

_FORMAT = "quorate-check-1"
_NUMBERS = (
    *("node", "threads", "uses_bfloat16", "flops", "capability", "gpu_bytes", "free_gpu_bytes", "free_host_bytes"),
    *("bytes_per_second", "round_trip_seconds"),
    *("warm_up_steps", "timed_steps", "work_steps", "step_seconds", "sent_bytes_per_step"),
    *("peak_gpu_bytes", "peak_host_bytes", "start_seconds", "end_seconds"),
    *("save_seconds", "load_seconds", "checkpoint_bytes", "warnings", "exit_status"),
)
_TEXTS = ("state", "gpu", "architecture", "error", "traceback")
"""Fields whose texts come from Quorate's or PyTorch's source, or name a model of hardware."""
_PACKAGES = ("quorate", "Python", "torch", "triton", "numba", "grpcio", "CUDA", "NCCL", "Linux")
_RELEASE = re.compile(r"\d{1,4}(\.\d{1,4}){0,2}")  # the rest of a version may name whoever has built it
_KNOWN_MODULES = ("builtins", "quorate", "torch", "triton", "numba")
_FRAMES = 8
_FAILURES = ("failed", "timed out", "stopped", "lost contact")  # causes first


def _is_known(module: str) -> bool:
    return module.partition(".")[0] in _KNOWN_MODULES


def describe_error(error: BaseException) -> dict[str, Any]:
    """Return an error's type and its last frames, as far as they belong to public packages."""
    kind = next(each for each in type(error).__mro__ if _is_known(each.__module__))
    places = [(frame.f_globals.get("__name__", ""), line) for frame, line in traceback.walk_tb(error.__traceback__)]
    frames = [f"{module}:{line}" for module, line in places if _is_known(module)]
    return {"error": kind.__name__, "traceback": frames[-_FRAMES:]}


def describe_stack(dump: str) -> list[str]:
    """Return the last frames of Quorate and PyTorch in a traceback of `faulthandler`, like `describe_error`."""
    frames = []
    for file, line in reversed(re.findall(r'File "(.*)\.py", line (\d+)', dump)):
        for package in (PACKAGE, Path(torch.__file__).resolve().parent):
            path = Path(file).resolve()
            if path.is_relative_to(package):
                frames.append(f"{'.'.join(path.relative_to(package.parent).parts)}:{line}")
    return frames[-_FRAMES:]


def select_fields(result: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a process's result that may be shared."""
    chosen = {name: result[name] for name in _TEXTS if name in result}
    chosen |= {name: result[name] for name in _NUMBERS if isinstance(result.get(name), int | float)}
    if "versions" in result:
        releases = {name: _RELEASE.match(result["versions"].get(name, "")) for name in _PACKAGES}
        chosen["versions"] = {name: found[0] for name, found in releases.items() if found}
    return chosen


class Phase(NamedTuple):
    """The outcome of a phase.

    Attributes:
        state: "ok", "estimated", "not needed", "skipped" after an earlier failure, or a kind of failure.
        ranks: The result of each process, which may include names.
    """

    state: str
    seconds: float = 0.0
    ranks: Sequence[Mapping[str, Any]] = ()

    @classmethod
    def from_ranks(cls, ranks: Sequence[Mapping[str, Any]], seconds: float) -> Phase:
        """Return the phase that has these results."""
        states = {each["state"] for each in ranks}
        return cls(next((each for each in _FAILURES if each in states), "ok"), seconds, ranks)

    @property
    def has_failed(self) -> bool:
        """Whether the phase was begun, and has not ended well."""
        return self.state in _FAILURES

    def find_largest(self, name: str) -> float | None:
        """Return the largest value of all processes; None if none has measured it, or if the phase has failed."""
        if self.has_failed:
            return None
        return max((each[name] for each in self.ranks if each.get(name) is not None), default=None)


@dataclass
class Report:
    """What the check has found so far."""

    processes: int
    allowed_seconds: int
    phases: dict[str, Phase]
    seconds: float = 0.0
    uses_nccl: bool = False
    size: str | None = None
    larger_size_needs: str | None = None

    @property
    def has_passed(self) -> bool:
        """Whether no phase has failed."""
        return not any(each.has_failed for each in self.phases.values())

    def export(self) -> dict[str, Any]:
        """Return the content of the file."""
        model: dict[str, Any] | None = None
        if self.size is not None:
            size = SIZES[self.size]
            model = {"size": self.size, "larger_size_needs": self.larger_size_needs}
            model |= {"parameters": size.parameters, "tokens_per_batch": size.tokens}
        phases = {
            name: {"state": each.state, "seconds": each.seconds, "ranks": list(map(select_fields, each.ranks))}
            for name, each in self.phases.items()
        }
        return {
            "format": _FORMAT,
            "verdict": "passed" if self.has_passed else "failed",
            "seconds": self.seconds,
            "allowed_seconds": self.allowed_seconds,
            "processes": self.processes,
            "uses_nccl": self.uses_nccl,
            "model": model,
            "phases": phases,
        }


def is_report(path: Path) -> bool:
    """Return whether a file is the report of an earlier check."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return _FORMAT.encode() in file.read(64)
