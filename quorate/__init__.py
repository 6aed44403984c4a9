"""Train one PyTorch model on many machines that may be slow, flaky, or not to be trusted."""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

if sys.version_info < (3, 13):  # noqa: UP036 - for checkouts on PYTHONPATH, which pip has not looked at
    raise ImportError("Quorate needs Python 3.13 or later: create a virtual environment with a newer one")
if sys.platform == "win32":
    raise ImportError("Quorate does not run on Windows: install it in WSL 2 (`wsl --install`)")

if TYPE_CHECKING:
    from quorate.api import compare as compare
    from quorate.api import load as load
    from quorate.api import resume as resume
    from quorate.api import simulate as simulate
    from quorate.api import sweep as sweep
    from quorate.engines.processes.process_group import group as group
    from quorate.exchange.exchange import Exchange as Exchange
    from quorate.loops.columns.prepared import PreparedColumns as PreparedColumns
    from quorate.loops.ddp.ddp_hook import ddp_hook as ddp_hook
    from quorate.loops.ddp.overlap import Overlap as Overlap
    from quorate.loops.ddp.overlap_tuning import Tuning as Tuning
    from quorate.loops.distributed import distributed as distributed
    from quorate.loops.group.split_batches import split_batches as split_batches
    from quorate.loops.group.training_loop import DistributedLoop as DistributedLoop
    from quorate.loops.group.training_loop import Driven as Driven
    from quorate.loops.log import log as log
    from quorate.loops.loop import Loop as Loop
    from quorate.loops.losses.watch import set_denominator as set_denominator
    from quorate.loops.parties.metrics import pool_metrics as pool_metrics
    from quorate.loops.parties.predictions import Auc as Auc
    from quorate.loops.parties.predictions import Calibration as Calibration
    from quorate.loops.parties.predictions import CIndex as CIndex
    from quorate.loops.parties.predictions import ConfusionMatrix as ConfusionMatrix
    from quorate.loops.prepare_columns import prepare_columns as prepare_columns
    from quorate.loops.privacy.guarantee import DifferentialPrivacy as DifferentialPrivacy
    from quorate.loops.privacy.survival import survival_loss as survival_loss
    from quorate.loops.start import finish as finish
    from quorate.loops.start import start as start
    from quorate.loops.work.split_step import split_step as split_step
    from quorate.loops.work.split_work import split_work as split_work
    from quorate.loops.work.weights import iteration_weight as iteration_weight
    from quorate.runs.result import Run as Run
    from quorate.runs.run import run as run
    from quorate.runs.trackers import Tracker as Tracker
    from quorate.tasks import Data as Data
    from quorate.tasks import Task as Task
    from quorate.tasks.own_training import own_training as own_training

from quorate.core import pickled_paths
from quorate.core.after_import import call_after_import
from quorate.core.version import VERSION

pickled_paths.install()
# A script may load a checkpoint, and with it a loop's clock, before it first calls Quorate.
call_after_import(
    "torch.distributed.checkpoint",
    lambda _: import_module("quorate.loops.script.distributed_checkpoints").adapt_loading(),
)

__version__ = VERSION

_PUBLIC = {
    "Auc": "loops.parties.predictions",
    "CIndex": "loops.parties.predictions",
    "Calibration": "loops.parties.predictions",
    "ConfusionMatrix": "loops.parties.predictions",
    "Data": "tasks",
    "DifferentialPrivacy": "loops.privacy.guarantee",
    "DistributedLoop": "loops.group.training_loop",
    "Driven": "loops.group.training_loop",
    "Exchange": "exchange.exchange",
    "Loop": "loops.loop",
    "Overlap": "loops.ddp.overlap",
    "PreparedColumns": "loops.columns.prepared",
    "Run": "runs.result",
    "Task": "tasks",
    "Tracker": "runs.trackers",
    "Tuning": "loops.ddp.overlap_tuning",
    "compare": "api",
    "ddp_hook": "loops.ddp.ddp_hook",
    "distributed": "loops.distributed",
    "finish": "loops.start",
    "group": "engines.processes.process_group",
    "iteration_weight": "loops.work.weights",
    "load": "api",
    "log": "loops.log",
    "own_training": "tasks.own_training",
    "pool_metrics": "loops.parties.metrics",
    "prepare_columns": "loops.prepare_columns",
    "resume": "api",
    "run": "runs.run",
    "set_denominator": "loops.losses.watch",
    "simulate": "api",
    "split_batches": "loops.group.split_batches",
    "split_step": "loops.work.split_step",
    "split_work": "loops.work.split_work",
    "start": "loops.start",
    "survival_loss": "loops.privacy.survival",
    "sweep": "api",
}
"""The module that defines each public name. Names are imported on first use, because importing torch takes seconds."""


def _import_public(name: str) -> Any:
    """Import and return a public attribute of `quorate` on first use; serves as the module's `__getattr__`."""
    if name in _PUBLIC:
        return getattr(import_module(f"quorate.{_PUBLIC[name]}"), name)
    raise AttributeError(f"module `quorate` has no attribute `{name}`")


if not TYPE_CHECKING:  # a type checker would accept every misspelt name
    __getattr__ = _import_public
    __all__ = list(_PUBLIC)


def __dir__() -> list[str]:
    return sorted([*_PUBLIC, *(name for name in globals() if name.startswith("__"))])
