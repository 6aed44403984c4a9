"""Determinism classes: machines and settings on which the same training gives the same bits.

Between classes, the order of floating-point additions differs. It depends on the number of threads, the vector
instructions of the processor, the version of torch, and the device.
"""

from __future__ import annotations

import platform
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace

import torch

from quorate.core.arithmetic import arithmetic_class


@dataclass(frozen=True)
class Determinism:
    """The machine properties and settings that the exact bits of a training result depend on.

    Args:
        torch: version of torch.
        machine: architecture of the processor.
        vectors: vector instructions that torch uses, e.g. "AVX2".
        device: "cpu", or the name of the GPU.
        threads: number of torch's threads.
        arithmetic: see `arithmetic_class`; "" if it is not known, as in proofs of version 0.1.
    """

    torch: str
    machine: str
    vectors: str
    device: str
    threads: int
    arithmetic: str = ""

    def differences(self, other: Determinism) -> list[str]:
        """Return a message for each field that differs, except `arithmetic`, e.g. "threads (2, here 1)"."""
        mine, theirs = asdict(replace(self, arithmetic="")), asdict(replace(other, arithmetic=""))
        return [f"{name} ({mine[name]}, here {theirs[name]})" for name in mine if mine[name] != theirs[name]]

    def rounds_alike(self, other: Determinism) -> bool:
        """Return whether a short test calculation gives the same bits in both classes, or its result is unknown."""
        return not self.arithmetic or not other.arithmetic or self.arithmetic == other.arithmetic


def current_determinism(device: torch.device | str = "cpu") -> Determinism:
    """Return the determinism class of this process."""
    device = torch.device(device)
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    vectors = torch.backends.cpu.get_cpu_capability()
    own = arithmetic_class(str(device))
    return Determinism(torch.__version__, platform.machine(), vectors, name, torch.get_num_threads(), own)


@contextmanager
def torch_threads(number: int) -> Iterator[None]:
    """Set the number of torch's threads within the `with` block."""
    before = torch.get_num_threads()
    torch.set_num_threads(number)
    try:
        yield
    finally:
        torch.set_num_threads(before)
