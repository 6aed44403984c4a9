"""`QuorateStrategy(split_work=True)`: Lightning's epochs and counters follow the run's clock."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from math import isfinite
from typing import Any

from lightning.pytorch import Trainer, callbacks
from lightning.pytorch.trainer.states import RunningStage
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature

from quorate.core.errors import QuorateError
from quorate.core.library_versions import is_older, require_attributes
from quorate.integrations import lightning_internals as internals
from quorate.integrations.epochs import Epochs, limit_batches
from quorate.loops.script.hooks import replace_attributes

_WEIGHT_AVERAGING: Any = () if is_older("lightning", "2.6") else callbacks.WeightAveraging


def keep_training_loader_whole(trainer: Trainer) -> None:
    """Keep Lightning from adding a `DistributedSampler` to the training loader, except within a sharded model."""
    internals.wrap_loader_preparation(trainer, partial(_prepare_loader, trainer))


def allow_longer_epochs(trainer: Trainer) -> None:
    """Keep Lightning from comparing `val_check_interval` with the length of a party's own loader."""
    loop = trainer.fit_loop

    def set_up_data() -> None:
        with replace_attributes(trainer, check_val_every_n_epoch=None):
            type(loop).setup_data(loop)

    if isinstance(trainer.val_check_interval, int):
        loop.setup_data = set_up_data


def _prepare_loader(
    trainer: Trainer, prepare: Callable[..., Any], dataloader: Any, shuffle: bool, mode: RunningStage
) -> Any:
    if mode != RunningStage.TRAINING:
        return prepare(dataloader, shuffle, mode)
    strategy = trainer.strategy
    if strategy._shards == 1:
        return dataloader
    with replace_attributes(strategy, _divides_within_node=True):
        return prepare(dataloader, shuffle, mode)


def require_splittable(trainer: Trainer) -> None:
    """Raise `QuorateError` if the trainer's counters can't follow the clock."""
    require_attributes("lightning", trainer.fit_loop, "max_batches")
    if is_param_in_hook_signature(trainer.lightning_module.training_step, "dataloader_iter", explicit=True):
        raise QuorateError(
            "`split_work` can't deal out batches that `training_step` takes from `dataloader_iter` itself",
            "use `training_step(self, batch, batch_idx)`",
        )


def follow_clock(trainer: Trainer, stack: ExitStack) -> None:
    """Run the trainer's epochs by the clock of the open loop, until the stack is closed."""
    is_automatic = trainer.lightning_module.automatic_optimization
    epochs = Epochs(_Counters(trainer), stack, not is_automatic)
    if is_automatic:
        epochs.set_clock()
    if epochs.has_own_data:
        own_steps = trainer.estimated_stepping_batches
        _count_batches_of_parties(trainer, epochs)
        if is_automatic and isfinite(own_steps):
            epochs.set_length(int(trainer.estimated_stepping_batches), int(own_steps))
    epoch_loop = trainer.fit_loop.epoch_loop
    stack.enter_context(replace_attributes(epoch_loop, run=partial(_run_epoch, trainer, epochs, epoch_loop.run)))


def _count_batches_of_parties(trainer: Trainer, epochs: Epochs) -> None:
    """Give the trainer the length of an epoch over all parties' data, and the validations that follow from it."""
    batches = epochs.count_batches(internals.get_training_loaders(trainer).flattened[0])
    limit = trainer.limit_train_batches
    batches = min(batches, limit) if isinstance(limit, int) else max(1, int(batches * limit))
    trainer.fit_loop.max_batches = batches
    if isinstance(trainer.val_check_interval, float):
        trainer.val_check_batch = max(1, int(batches * trainer.val_check_interval))
    elif trainer.check_val_every_n_epoch is not None and (trainer.val_check_batch or 0) > batches:
        raise QuorateError(
            f"`val_check_interval` is {trainer.val_check_batch}, but an epoch of all parties has {batches} batches",
            "use a shorter one, or `check_val_every_n_epoch=None`",
        )


def _run_epoch(trainer: Trainer, epochs: Epochs, run: Callable[[Any], None], data_fetcher: Any) -> None:
    combined = internals.get_training_loaders(trainer)
    if internals.only_updates_batch_norm(trainer) or not epochs.can_split(combined.flattened[0]):
        run(data_fetcher)
        return
    if epochs.has_own_data:  # the loader may be a new one
        _count_batches_of_parties(trainer, epochs)
    internals.end_training_pass(trainer)
    try:
        run(_Fetcher(trainer, epochs))
    finally:
        epochs.end()


class _Fetcher:
    """Replaces Lightning's data fetcher for one epoch; that one counts its batches, and may prefetch across a step."""

    def __init__(self, trainer: Trainer, epochs: Epochs) -> None:
        self._trainer = trainer
        self._epochs = epochs
        combined = internals.get_training_loaders(trainer)
        self._is_single = combined.iterables is combined.flattened[0]
        self._loader = combined.iterables if self._is_single else combined
        self._length = int(trainer.num_training_batches) if isfinite(trainer.num_training_batches) else None
        if self._length is not None and not epochs.has_own_data:
            self._loader = limit_batches(self._loader, self._length)
        self.fetched = 0  # Lightning adds the batches before a checkpoint
        self.done = False

    def __iter__(self) -> _Fetcher:
        return self

    def __next__(self) -> tuple[Any, int, int]:
        epoch = self._epochs.current or self._epochs.begin(self._loader, self.fetched, self._length)
        with self._trainer.profiler.profile("[_TrainingEpochLoop].train_dataloader_next"):
            item = next(epoch)
        self.done = epoch.is_done
        batch = item if self._is_single else item[0]
        return batch, epoch.position - 1, 0


def _advance(progress: Any, count: int) -> None:
    """Add to all stages of one of Lightning's progress trackers."""
    for tracker in (progress.total, progress.current):
        tracker.load_state_dict({stage: value + count for stage, value in tracker.state_dict().items()})


class _Counters:
    """Lightning's `Counters`."""

    counts_micro_batches = False

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._is_manual = not trainer.lightning_module.automatic_optimization

    def get_step(self) -> int:
        return int(self._trainer.global_step)

    def get_last_step(self) -> int:
        return int(self._trainer.max_steps)

    def get_accumulation(self) -> int | None:
        return None if self._is_manual else int(self._trainer.accumulate_grad_batches)

    def skip(self, batches: int, steps: int) -> None:
        loop = self._loop
        if self._is_manual:
            _advance(loop.batch_progress, batches)
            _advance(loop.manual_optimization.optim_step_progress, steps)
            internals.advance_logged_step(loop, batches)
        else:
            for _ in range(steps):
                _advance(loop.batch_progress, batches // steps)
                _advance(loop.automatic_optimization.optim_progress.optimizer.step, 1)
                # Lightning's own call respects `frequency` and the module's `lr_scheduler_step`.
                loop.update_lr_schedulers("step", update_plateau_schedulers=False)
                internals.advance_logged_step(loop, 1)
        self._update_averages(steps, batches)

    def _update_averages(self, steps: int, batches: int) -> None:
        """Make the updates of the skipped steps, so that a moving average has the span of one machine's."""
        last = self.get_step() - 1
        updates = min(steps, batches)  # a batch with several optimizers has only one
        for each in self._trainer.callbacks:
            if isinstance(each, _WEIGHT_AVERAGING):
                for before in reversed(range(updates)):
                    if each.should_update(step_idx=last - before * steps // updates):
                        internals.get_average_model(each).update_parameters(self._trainer.lightning_module)
                internals.set_last_average_step(each, self.get_step())
