"""The private members of Lightning that Quorate uses, which any release of Lightning may change.

This module does not import Lightning, since a client's module may come from `pytorch_lightning` instead.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from operator import attrgetter
from typing import Any

from quorate.core.library_versions import is_older, require_attributes
from quorate.loops.script.hooks import replace_attributes


class WithShardedCheckpoints:
    """Lets the methods of `ModelParallelStrategy` save and load a folder of shards for another strategy."""

    _save_distributed_checkpoint = True


def _read(owner: Any, path: str) -> Any:
    require_attributes("lightning", owner, path)
    return attrgetter(path)(owner)


def _assign(owner: Any, name: str, value: Any) -> None:
    require_attributes("lightning", owner, name)
    setattr(owner, name, value)


def _wrap_method(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace an object's method by a function that gets it as first argument; a second call replaces the first."""
    _assign(owner, name, partial(wrapper, partial(_read(type(owner), name), owner)))


def wrap_loader_preparation(trainer: Any, wrapper: Callable[..., Any]) -> None:
    """Wrap the method that adds a `DistributedSampler`; it takes a loader, `shuffle` and the stage."""
    _wrap_method(_read(trainer, "_data_connector"), "_prepare_dataloader", wrapper)


def wrap_requeuing(trainer: Any, wrapper: Callable[..., None]) -> None:
    """Wrap the handler of Slurm's signal, which saves a checkpoint and requeues the job."""
    _wrap_method(_read(trainer, "_signal_connector"), "_slurm_sigusr_handler_fn", wrapper)


def disable_signal_handlers(trainer: Any, distribution: str) -> None:
    """Keep a trainer from installing its handlers of signals."""
    require_attributes(distribution, trainer, "_signal_connector.register_signal_handlers")
    trainer._signal_connector.register_signal_handlers = lambda: None


def replace_sigterm_check(trainer: Any, check: Callable[[], None]) -> AbstractContextManager[None]:
    """Return a context in which a function replaces the broadcast that precedes each batch."""
    if is_older("lightning", "2.5.2"):  # which makes none
        return nullcontext()
    require_attributes("lightning", trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor")
    return replace_attributes(trainer.fit_loop.epoch_loop, _broadcast_sigterm_tensor=check)


def set_device_mesh(module: Any, mesh: Any) -> None:
    """Set the property `device_mesh` of a `LightningModule`."""
    _assign(module, "_device_mesh", mesh)


def drop_optimizers(strategy: Any) -> None:
    """Make a strategy forget its optimizers and schedulers."""
    _read(strategy, "_reset_optimizers_and_schedulers")()


def get_training_loaders(trainer: Any) -> Any:
    """Return the `CombinedLoader` of the training data."""
    return _read(trainer, "fit_loop._combined_loader")


def end_training_pass(trainer: Any) -> None:
    """End the pass over the training data that Lightning has begun."""
    _read(trainer, "fit_loop._combined_loader._iterator").reset()


def restart_training_pass(trainer: Any) -> None:
    """Begin that pass again, with a new order."""
    iter(_read(trainer, "fit_loop._data_fetcher"))


def only_updates_batch_norm(trainer: Any) -> bool:
    """Return whether this is the last epoch of `StochasticWeightAveraging`, which has no backward passes."""
    return bool(_read(trainer, "fit_loop._skip_backward"))


def advance_logged_step(epoch_loop: Any, steps: int) -> None:
    """Add to the step that loggers get."""
    epoch_loop._batches_that_stepped = _read(epoch_loop, "_batches_that_stepped") + steps


def get_average_model(callback: Any) -> Any:
    """Return the copy of the model that a callback for weight averaging keeps; None before it has made one."""
    return _read(callback, "_average_model")


def set_last_average_step(callback: Any, step: int) -> None:
    """Tell a `WeightAveraging` callback the step up to which its average is updated."""
    _assign(callback, "_latest_update_step", step)
