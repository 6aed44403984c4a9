"""`quorate` with a short `check --machines`, on EMULATED_GPUS, and with the faults that FAULTS names."""

from __future__ import annotations

import os
import socket
import sys
import tempfile
import threading

import pytest
import torch

from quorate.cli import commands
from quorate.cli.machine_check import check, phases, supervisor
from tests import emulated_gpu
from tests.copies import copying, install

NAMES = ("planted-host", "planted-user", "203.0.113.77", "/home/planted/data", "GPU-5ec2e7")
"""What no report may have."""


class PlantedError(OSError):
    pass


def _name_everything(patch: pytest.MonkeyPatch) -> None:
    versions = phases.find_versions()
    patch.setattr(socket, "gethostname", lambda: NAMES[0])
    patch.setattr("platform.release", lambda: f"6.1.0-{NAMES[0]}")
    patch.setattr(phases, "find_versions", lambda: versions | {"torch": f"2.13.0+{NAMES[1]}"})


def _raise(job, device):
    if job.rank == 1:
        raise PlantedError(" ".join(NAMES))
    threading.Event().wait()  # as in a collective of NCCL


def _lose_clock(patch: pytest.MonkeyPatch) -> None:
    def load_without_optimizer(training, state):
        training.model.load_state_dict(state["model"])
        training.scheduler.load_state_dict(state["scheduler"])

    patch.setattr(phases.Training, "load_state_dict", load_without_optimizer)


def main() -> None:
    patch = pytest.MonkeyPatch()
    faults = os.environ.get("FAULTS", "").split()
    if "EMULATED_GPUS" in os.environ:
        emulated_gpu.install(patch, int(os.environ["EMULATED_GPUS"]))
        if torch.cuda.device_count() == 1:  # the emulation would give each process a GPU of its own
            properties = torch.cuda.get_device_properties(0)
            properties.uuid = NAMES[-1]
            patch.setattr(torch.cuda, "get_device_properties", lambda device=None: properties)
    if sys.argv[1] == "check":
        patch.setattr(supervisor, "WORKER", [sys.executable, "-m", __spec__.name])
        if "hang" in faults:
            patch.setitem(check._LIMITS, "ddp", 0.002)
        patch.setattr(tempfile, "tempdir", None)  # a copy of a process remembers its folder
        install()
        with copying("all"):
            commands.main()
    patch.setattr(phases, "_LONGEST_PASS", 16)
    patch.setattr(phases, "_LONGEST_PLAIN_PASS", 4)
    _name_everything(patch)
    if "raise" in faults:
        patch.setitem(phases.PHASES, "ddp", _raise)
    if "hang" in faults:
        patch.setitem(phases.PHASES, "ddp", lambda job, device: threading.Event().wait())
    if "clock" in faults:
        _lose_clock(patch)
    phases.main()


if __name__ == "__main__":
    main()
