"""A LightningModule as the client of a federation: in each round, a new Trainer of Lightning fits a copy of it."""

from __future__ import annotations

import copy
import logging
import os
import re
import signal
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from typing import Any, Literal, cast

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import OneCycleLR

from quorate.core.errors import QuorateWarning, RecipeError
from quorate.core.global_generators import seed_all_temporarily
from quorate.core.library_versions import OLDEST, require_version
from quorate.core.torch_internals import AnyBatchOrInstanceNorm
from quorate.integrations.lightning_internals import disable_signal_handlers
from quorate.loops.script_warnings import show_in_script
from quorate.tasks import Task
from quorate.tasks.own_training import own_training

_DEFAULTS = {
    "accelerator": "cpu",
    "devices": 1,
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "num_sanity_val_steps": 0,
}
_LOGGERS = ("lightning", "lightning.pytorch", "lightning.fabric", "pytorch_lightning", "lightning_fabric")
_IGNORED = ".*(does not have many workers|available but not used|LeafSpec|`srun` command|but have no `validation_step`)"
_SEED_VARIABLES = ("PL_GLOBAL_SEED", "PL_SEED_WORKERS")
_LOADERS = ("train_dataloader", "val_dataloader")
_LONGER = "give the scheduler the steps of all rounds, or leave out `keep_optimizer`"


def lightning_task(
    model: Callable[[], nn.Module] | nn.Module,
    train: Any = None,
    validation: Any = None,
    *,
    keep_optimizer: bool = False,
    client_metric: Literal["loss", "accuracy"] = "loss",
    averaged: Sequence[str] = (),
    **trainer: Any,
) -> Task:
    """Return a task for federations whose clients train a LightningModule.

    The module's `validation_step` evaluates. What it logs is recorded without the prefix `val_`, and `acc` as
    `accuracy`. Logs, checkpoints and progress bars of Lightning are off, unless arguments turn them on.
    During `fit`, validation runs only if a scheduler or callback monitors a metric. Simulated clients monitor all
    validation data, real clients their own.

    Each round has a new Trainer, by default on the CPU. `current_epoch` starts at 0, and `estimated_stepping_batches`
    covers one round, so give a continuing scheduler the total steps of all rounds.

    The DataModule is set up once, without a Trainer, with a fixed seed for `random_split`. Its batch hooks run as
    usual. A simulation partitions only the training loader, so class weights and other results of `setup` cover all
    clients' data.

    Layers may be created in `setup` or `configure_model`, if `__init__` creates none and they need no Trainer. These
    hooks run in each round, before the round's weights are loaded.

    Args:
        model: A class or function that builds the LightningModule, or the module itself, which is copied.
        train: A LightningDataModule or the training DataLoader; None for the module's own `train_dataloader`.
        validation: The validation DataLoader, if `train` is a DataLoader.
        keep_optimizer: Whether each client keeps the state of optimizers and schedulers between rounds.
        client_metric: The logged value by which clients compare models, and stop early.
        averaged: Names or patterns of buffers and frozen parameters that training changes; see `own_training`.
        trainer: Arguments of the Trainer of one round, such as `max_epochs` (by default 1) or `gradient_clip_val`.

    Raises:
        RecipeError: If the Trainer would start several processes, or validation data are given twice.
        DataError: If the data can't be divided among clients.
    """
    devices = trainer.get("devices", 1)
    is_single = devices in (1, "1") or (isinstance(devices, list) and len(devices) == 1)
    if not is_single or trainer.get("num_nodes", 1) != 1 or trainer.get("strategy", "auto") != "auto":
        raise RecipeError(
            "a client trains in one process, on one device", "leave out `devices`, `num_nodes`, `strategy`"
        )
    datamodule = train if hasattr(train, "train_dataloader") else None
    if train is None or datamodule is not None:
        if validation is not None:
            raise RecipeError(
                "`validation` can only be given if `train` is a DataLoader", "return it from `val_dataloader`"
            )
        with seed_all_temporarily(0):  # a random split is the same in all processes
            source = datamodule or (copy.deepcopy(model) if isinstance(model, nn.Module) else model())
            train, validation = _read_loaders(source)
    rounds = _Rounds(datamodule, trainer, keep_optimizer)
    evaluate = None if validation is None else rounds.evaluate
    if isinstance(model, nn.Module) and next(model.parameters(), None) is None:
        model = partial(copy.deepcopy, model)
    built = model if isinstance(model, nn.Module) else partial(_build_model, model)
    return own_training(
        built, rounds.fit, train, validation, evaluate=evaluate, client_metric=client_metric, averaged=averaged
    )


def _build_model(build: Callable[[], nn.Module]) -> nn.Module:
    """Build a LightningModule, calling `setup` and `configure_model` if it has no parameters yet."""
    built: Any = build()
    _find_package(built)  # refuses other modules
    if next(built.parameters(), None) is None:
        built.setup(stage="fit")
        built.configure_model()
    return cast(nn.Module, built)


def _read_loaders(source: Any) -> tuple[Any, Any]:
    """Return the training and validation loaders of a DataModule or LightningModule; the latter may be None."""
    is_overridden = import_module(f"{_find_package(source).__name__}.utilities.model_helpers").is_overridden
    if not is_overridden("train_dataloader", source):
        raise RecipeError(
            f"`{type(source).__name__}` has no `train_dataloader`", "give a DataModule or a DataLoader as `train`"
        )
    source.prepare_data()
    source.setup(stage="fit")
    found = [getattr(source, name)() if is_overridden(name, source) else None for name in _LOADERS]
    train, validation = (each[0] if isinstance(each, list | tuple) and len(each) == 1 else each for each in found)
    return train, None if isinstance(validation, list | tuple) and not validation else validation


def _find_package(instance: Any) -> Any:
    """Return `lightning.pytorch` or `pytorch_lightning`, whichever defines a base class of an object."""
    for kind in type(instance).__mro__:
        for name in ("lightning.pytorch", "pytorch_lightning"):
            if kind.__module__.startswith(f"{name}.core."):
                require_version("Lightning clients", name.partition(".")[0], OLDEST["lightning"])
                return import_module(name)
    raise RecipeError(
        f"`{type(instance).__name__}` is not a Lightning class", "for a plain module, use `quorate.own_training`"
    )


@dataclass
class _Rounds:
    """Trains and evaluates a client's LightningModule; each call gets a new Trainer, callbacks and DataModule."""

    datamodule: Any
    options: Mapping[str, Any]
    keep_optimizer: bool
    warned: set[str] = field(default_factory=set)

    def fit(self, model: Any, data: Any, state: dict[str, Any], test: Any) -> float | None:
        """Fit a model for one round, and return the mean loss of its batches."""
        losses = list[float]()
        received = _copy_weights(model)

        def prepare_fit(trainer: Any, module: Any) -> None:
            """Restore the received weights, and disable validation unless a scheduler or callback monitors a metric."""
            _restore_weights(module, received)
            users = (*trainer.lr_scheduler_configs, *trainer.callbacks)
            if not any(getattr(each, "monitor", None) for each in users) and "limit_val_batches" not in self.options:
                trainer.limit_val_batches = 0

        def load_state(trainer: Any, module: Any) -> None:
            """Restore the optimizer and scheduler states saved in the client's previous round."""
            for part, saved in zip(_list_optimizers(trainer), state.get("optimizers", ()), strict=False):
                part.load_state_dict(saved)

        def record_loss(trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
            """Record a batch's loss, undoing the division for gradient accumulation; else the logged `train_loss`."""
            loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
            if loss is not None:  # Lightning has divided it
                losses.append(float(loss.detach()) * trainer.accumulate_grad_batches)
            elif (logged := trainer.callback_metrics.get("train_loss")) is not None:
                losses.append(float(logged))

        hooks = {"on_fit_start": prepare_fit, "on_train_start": load_state, "on_train_batch_end": record_loss}
        with self._open_trainer(model, hooks) as trainer:
            trainer.fit(model, datamodule=self._make_datamodule(model, data, test))
        if self.keep_optimizer:
            if not state:
                _check_remaining_schedule(trainer)
            state["optimizers"] = [each.state_dict() for each in _list_optimizers(trainer)]
        return sum(losses) / len(losses) if losses else None

    def evaluate(self, model: Any, data: Any) -> dict[str, float]:
        """Validate the model, and return the metrics that its `validation_step` logs, without the `val_` prefix."""
        received = _copy_weights(model)
        hooks = {"on_validation_start": lambda _, module: _restore_weights(module, received)}
        with self._open_trainer(model, hooks) as trainer:
            results = trainer.validate(model, datamodule=self._make_datamodule(model, None, data), verbose=False)
        logged = {name: value for each in results for name, value in each.items()}
        short = {name: re.sub(r"^val(id|idation)?[_/]|[_/]val$", "", name) for name in logged}
        short = {name: "accuracy" if each == "acc" else each for name, each in short.items()}
        names = list(short.values())
        return {short[name] if names.count(short[name]) == 1 else name: value for name, value in logged.items()}

    def _make_datamodule(self, model: Any, train: Any, validation: Any) -> Any:
        """Return a DataModule that serves a client's loaders, keeping the user's hooks but skipping data setup."""
        served = _find_package(model).LightningDataModule() if self.datamodule is None else copy.copy(self.datamodule)
        served.prepare_data = served.setup = served.teardown = lambda *_, **__: None
        served.train_dataloader = lambda: train
        served.val_dataloader = lambda: [] if validation is None else validation
        return served

    @contextmanager
    def _open_trainer(self, model: Any, hooks: Mapping[str, Any]) -> Iterator[Any]:
        """Yield a new, quiet, single-process Trainer that calls `hooks`, and leaves signal handling to Quorate."""
        lightning = _find_package(model)
        epochs = {} if "max_steps" in self.options else {"max_epochs": 1}
        options: dict[str, Any] = _DEFAULTS | epochs | copy.deepcopy(dict(self.options))
        options["callbacks"] = [*_as_list(options.get("callbacks")), lightning.callbacks.LambdaCallback(**hooks)]
        kinds = lightning.callbacks
        for option, kind in (("enable_checkpointing", kinds.Checkpoint), ("enable_progress_bar", kinds.ProgressBar)):
            if option not in self.options:
                options[option] = any(isinstance(each, kind) for each in options["callbacks"])
        # Without it, Lightning would join the other tasks of a SLURM or MPI job.
        alone = import_module(f"{lightning.__name__}.plugins.environments").LightningEnvironment()
        options["plugins"] = [*_as_list(options.get("plugins")), alone]
        with self._silence_lightning(), _without_global_seed():
            trainer = lightning.Trainer(**options)
            disable_signal_handlers(trainer, lightning.__name__.partition(".")[0])  # Quorate's own stop the run
            interrupt = signal.getsignal(signal.SIGINT)
            try:
                yield trainer
            except SystemExit as error:  # Lightning answers Ctrl-C by ignoring further ones, and exits
                if not isinstance(error.__context__, KeyboardInterrupt):
                    raise
                if interrupt is not None and threading.current_thread() is threading.main_thread():
                    signal.signal(signal.SIGINT, interrupt)
                raise error.__context__ from None

    @contextmanager
    def _silence_lightning(self) -> Iterator[None]:
        """Suppress Lightning's info logs and performance hints, and show other warnings once instead of every round."""
        with ExitStack() as stack:
            for logger in map(logging.getLogger, _LOGGERS):
                stack.callback(logger.setLevel, logger.level)
                logger.setLevel(max(logger.getEffectiveLevel(), logging.WARNING))
            caught = stack.enter_context(warnings.catch_warnings(record=True))
            warnings.simplefilter("always")
            warnings.filterwarnings("ignore", _IGNORED)
            yield
        for each in caught:
            if (text := str(each.message)) not in self.warned:
                self.warned.add(text)
                if isinstance(each.message, QuorateWarning):
                    show_in_script(each.message)
                else:
                    warnings.warn_explicit(each.message, each.category, each.filename, each.lineno)


@contextmanager
def _without_global_seed() -> Iterator[None]:
    """Temporarily unset the seed of `seed_everything`, which would make every round shuffle identically."""
    before = {name: os.environ.pop(name) for name in _SEED_VARIABLES if name in os.environ}
    try:
        yield
    finally:
        os.environ.update(before)


def _named_weights(module: nn.Module) -> dict[str, Tensor]:
    """Return a module's parameters and running statistics by name."""
    weights: dict[str, Tensor] = dict(module.named_parameters())
    for prefix, part in module.named_modules():
        if isinstance(part, AnyBatchOrInstanceNorm):
            weights.update(part.named_buffers(prefix, recurse=False))
    return weights


def _copy_weights(module: nn.Module) -> dict[str, Tensor]:
    """Return a copy of the weights if the module overrides `setup` or `configure_model`; otherwise {}."""
    base = _find_package(module).LightningModule
    if all(getattr(type(module), name) is getattr(base, name) for name in ("setup", "configure_model")):
        return {}
    return {name: each.detach().clone() for name, each in _named_weights(module).items()}


def _restore_weights(module: nn.Module, received: Mapping[str, Tensor]) -> None:
    """Copy the received weights back into the module, undoing any re-initialization by `setup` or `configure_model`."""
    with torch.no_grad():
        for name, now in _named_weights(module).items():
            if name in received and received[name].shape == now.shape:  # other changes are refused after the round
                now.copy_(received[name])


def _check_remaining_schedule(trainer: Any) -> None:
    """Raise if `keep_optimizer` would continue a learning rate schedule that ended in the first round."""
    for scheduler in (each.scheduler for each in trainer.lr_scheduler_configs):
        problem = f"`keep_optimizer` continues the `{type(scheduler).__name__}`, but after one round"
        if isinstance(scheduler, OneCycleLR) and scheduler.last_epoch >= scheduler.total_steps:
            raise RecipeError(f"{problem} it has no steps left", _LONGER)
        if not any(group["lr"] for group in scheduler.optimizer.param_groups):
            raise RecipeError(f"{problem} its learning rate is 0", _LONGER)


def _list_optimizers(trainer: Any) -> list[Any]:
    """Return a Trainer's optimizers, and then its schedulers."""
    return [*trainer.optimizers, *(each.scheduler for each in trainer.lr_scheduler_configs)]


def _as_list(given: Any) -> list[Any]:
    """Convert a list or tuple to a list, None to an empty list, and any other value to a one-item list."""
    return [] if given is None else list(given) if isinstance(given, list | tuple) else [given]
