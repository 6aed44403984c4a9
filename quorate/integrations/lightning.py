"""A Lightning strategy that trains by a Quorate program, such as local SGD or DiLoCo, instead of DDP.

    trainer = lightning.Trainer(devices=2, strategy=QuorateStrategy("local_sgd", period=8))

Launchers, samplers, logging and precision plugins are those of Lightning's `DDPStrategy`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any

import torch

from quorate.core.errors import QuorateError
from quorate.core.extras import require
from quorate.core.library_versions import is_older
from quorate.core.warning_kinds import Expense
from quorate.integrations import lightning_internals as internals
from quorate.integrations.epochs import keeps_loader_whole, must_stop, require_flag, require_pooled_metrics
from quorate.loops.distributed import _read_settings, distributed
from quorate.loops.group.joining import join_processes
from quorate.loops.group.loop_state import drop_own
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.log import log_numbers
from quorate.loops.loop import Loop
from quorate.loops.script.distributed_checkpoints import PROGRAM_KEY
from quorate.loops.script.hooks import replace_attributes
from quorate.loops.script.same_data import is_split
from quorate.loops.script_warnings import warn_in_script

require("Lightning strategies", "lightning")

from lightning.pytorch import Callback, Trainer, callbacks  # noqa: E402

from quorate.integrations import lightning_work  # noqa: E402
from quorate.integrations.lightning_shards import ShardingStrategy  # noqa: E402
from quorate.integrations.lightning_sigterm import overlap_sigterm_checks  # noqa: E402

_AVERAGING_CALLBACKS: Any = (callbacks.StochasticWeightAveraging,)
if not is_older("lightning", "2.6"):
    _AVERAGING_CALLBACKS += (callbacks.WeightAveraging,)


def _count_training_steps(trainer: Trainer) -> float:
    """Return the steps of a run, without the epoch that `StochasticWeightAveraging` adds for BatchNorm."""
    steps: float = trainer.estimated_stepping_batches
    kind = callbacks.StochasticWeightAveraging
    has_extra_epoch = any(isinstance(each, kind) for each in trainer.callbacks) and trainer.max_steps < 0
    if has_extra_epoch and kind.pl_module_contains_batch_norm(trainer.lightning_module):
        return steps - steps // int(trainer.max_epochs)
    return steps


class QuorateStrategy(ShardingStrategy):
    """Trains a `LightningModule` by a Quorate program on all processes of the trainer.

    Validations and checkpoints see one model on all workers, as within `quorate.DistributedLoop.checkpoint`, and do not
    change the course of training. A checkpoint holds that model and the first worker's optimizer, and any number of
    workers can resume from it. From `on_train_end` on, all have the average of their models.

    A module may call `fully_shard` in `configure_model`, with `self.device_mesh["data_parallel"]`, which has the
    processes of its node. The program then runs between the nodes. A checkpoint is then a folder.

    Args:
        program: The name of a program in recipes, or a function like one.
        codec: The codec, as `quorate.distributed` takes it; None for no compression.
        timeout: The time after which a collective fails if a process has not joined it, in seconds or as a `timedelta`.
        start_method: Lightning's way to start processes: "popen", "spawn", "fork" or "forkserver".
        process_group_backend: The backend of `torch.distributed`; None for the default of the accelerator.
        cluster_environment: Lightning's description of the cluster; None to detect it.
        federation: The path of an invitation, as `quorate.distributed` takes it; `steps` defaults to the trainer's.
        split_work: Whether the workers share the work of a script for one machine, as with `quorate.split_work`. The
            trainer makes fewer steps, but has one machine's counters, schedule, validations and checkpoints.
        settings: The settings of the program, such as `period`, as `quorate.distributed` takes them.

    Raises:
        QuorateError: If the program, the codec or a setting is wrong.
    """

    strategy_name = "quorate"

    def __init__(
        self,
        program: str | Callable[..., Any] = "synchronous_sgd",
        *,
        codec: Any = None,
        timeout: float | timedelta = 1800.0,
        start_method: str = "popen",
        process_group_backend: str | None = None,
        cluster_environment: Any = None,
        federation: str | os.PathLike[str] | None = None,
        split_work: bool = False,
        **settings: Any,
    ) -> None:
        require_flag(split_work)
        _read_settings(program, codec, federation, settings)  # refuses wrong settings before processes are started
        self._has_server = federation is not None
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        super().__init__(
            cluster_environment=cluster_environment,
            process_group_backend=process_group_backend,
            timeout=timedelta(seconds=seconds),
            start_method=start_method,
        )
        self._distributed: Callable[..., AbstractContextManager[Loop | None]] = partial(
            distributed, program=program, codec=codec, timeout=seconds, federation=federation, **settings
        )
        self._timeout_seconds = seconds
        self._steps = settings.get("steps")
        self._split_work = keeps_loader_whole(split_work, federation, settings)
        self._is_party = settings.get("samples") is not None
        self.loop: Loop | None = None
        """The loop of `quorate.distributed` during training, and None at other times."""
        self._training = ExitStack()
        self._validation: ExitStack | None = None
        self._is_requeued = False
        self._keeps_own_model = False  # since an exception has ended a loop with local steps

    @classmethod
    def register_strategies(cls, strategy_registry: Any) -> None:
        """Register no names: those of the base class must keep meaning DDP."""

    @property
    def _follows_clock(self) -> bool:
        return self._split_work and (self._has_server or self.world_size > 1)

    def setup_environment(self) -> None:
        """Connect the processes as DDP does. From then on, a hook may ask for the length of the training loader."""
        super().setup_environment()
        self._offer_mesh(self._has_server)
        if self._follows_clock:
            lightning_work.keep_training_loader_whole(self.lightning_module.trainer)
        if self._follows_clock and self._is_party:
            lightning_work.allow_longer_epochs(self.lightning_module.trainer)

    def configure_ddp(self) -> None:
        """Give all workers the model of rank 0 when DDP would, but leave it unwrapped."""
        device = self.root_device
        with join_processes(device, device.type, self._timeout_seconds) as node:
            ReplicatedModel(self.lightning_module, [], node).broadcast()

    def setup(self, trainer: Trainer) -> None:
        """Set up as DDP does, and attach to the trainer's callbacks and checkpoints."""
        for each in trainer.callbacks:
            if self._has_server and isinstance(each, _AVERAGING_CALLBACKS):
                raise QuorateError(
                    f"with `{type(each).__name__}`, the workers of a federation would end with different models",
                    "leave out this callback",
                )
        super().setup(trainer)
        trainer.callbacks = [_EarlyHooks(), *(each for each in trainer.callbacks if not isinstance(each, _EarlyHooks))]
        # No hook of a strategy encloses both the collection of a checkpoint and the user's `on_save_checkpoint`.
        if getattr(trainer.save_checkpoint, "func", None) != self._save_complete_checkpoint:
            trainer.save_checkpoint = partial(self._save_complete_checkpoint, trainer, trainer.save_checkpoint)
        internals.wrap_requeuing(trainer, self._requeue)

    def _requeue(self, requeue: Callable[..., None], *args: Any) -> None:
        """Handle Slurm's signal without any collective, since it finds the workers at different steps."""
        changes: dict[str, Any] = {}
        if self.loop is not None:
            changes = {"_is_requeued": True, "barrier": lambda *_, **__: None}
        with replace_attributes(self, **changes):
            requeue(*args)

    def on_train_start(self) -> None:
        """Start the program. Lightning has restored the model and the optimizers by now."""
        trainer = self.lightning_module.trainer
        self._keeps_own_model = False
        if self._follows_clock:
            lightning_work.require_splittable(trainer)
        if self._has_server:
            self._join_federation(trainer)
        elif self.optimizers:
            self._join_group(trainer)
        if self._follows_clock and self.loop is not None:
            lightning_work.follow_clock(trainer, self._training)

    def _list_schedulers(self, trainer: Trainer) -> list[Any] | None:
        """Return the schedulers that the loop calls for skipped steps; None lets it search for them."""
        skips = self._follows_clock and not is_split(internals.get_training_loaders(trainer).flattened[0], self._shards)
        if skips and self.lightning_module.automatic_optimization:
            # Lightning calls them, but a party's may have been built for its own loader, and are then stretched.
            return [each.scheduler for each in trainer.lr_scheduler_configs if each.interval == "step"]
        return [each.scheduler for each in trainer.lr_scheduler_configs] or None

    def _count_steps(self, trainer: Trainer) -> float | None:
        """Return the length of the run; None if it depends on the data of the other parties."""
        if self._steps or not (self._is_party and self._follows_clock):
            return float(self._steps or _count_training_steps(trainer))
        return trainer.max_steps if trainer.max_epochs == -1 and trainer.max_steps > 0 else None

    def _join_group(self, trainer: Trainer) -> None:
        module = self.lightning_module
        arguments: dict[str, Any] = {}
        if self._follows_clock:
            arguments["scheduler"] = self._list_schedulers(trainer)
            steps = self._count_steps(trainer) if module.automatic_optimization else None
            if steps is not None and 0 < steps < float("inf"):
                arguments["steps"] = int(steps)
        self._training.enter_context(overlap_sigterm_checks(trainer))
        self.loop = self._training.enter_context(self._distributed(module, self.optimizers, **arguments))

    def _join_federation(self, trainer: Trainer) -> None:
        steps = self._count_steps(trainer)
        is_known = steps is None or (0 < steps < float("inf") and self.lightning_module.automatic_optimization)
        if not self._steps and not is_known:
            raise QuorateError(
                "the length of the run is unknown, since this trainer has no end, or its module optimizes manually",
                "give `QuorateStrategy` the number of the first optimizer's steps, as in `steps=1000`",
            )
        schedulers = self._list_schedulers(trainer)
        context = self._distributed(
            self.lightning_module, self.optimizers, steps=steps and int(steps), scheduler=schedulers
        )
        loop: Any = self._training.enter_context(context)
        self.loop = loop
        if loop._adapt_to_framework():  # the first epoch's order may have been drawn already
            internals.restart_training_pass(trainer)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Broadcast changed buffers, and change to synchronous SGD for the last epoch of `StochasticWeightAveraging`.

        That epoch only updates BatchNorm, after the callback has replaced the parameters. DiLoCo would take that for
        progress, and make an outer step with it.
        """
        if self.loop is None:
            return
        self.loop.begin_batch()
        if batch_idx == 0 and internals.only_updates_batch_norm(self.lightning_module.trainer):
            self.on_train_end()
            for optimizer in self.optimizers:
                optimizer.param_groups[0].pop(PROGRAM_KEY, None)
            context = distributed(self.lightning_module, self.optimizers, timeout=self._timeout_seconds)
            loop: Any = self._training.enter_context(context)
            loop._script.may_repeat_data = False  # this epoch trains nothing, so equal batches do no harm
            loop._script.same_batch_remedy = ""
            self.loop = loop

    def on_train_end(self) -> None:
        """End the program, which leaves the same model on all workers."""
        self.loop = None
        self._training.close()

    def on_validation_start(self) -> None:
        """Give all workers the same model."""
        if self.loop is not None and self._validation is None:
            self._validation = ExitStack()
            with _without_inference_mode():
                trainer = self.lightning_module.trainer
                _average_copies(self.loop, trainer)
                self._validation.enter_context(self.loop._evaluate_on_all(_has_made_last_step(trainer)))

    def on_validation_end(self) -> None:
        """Restore this worker's own parameters in the model."""
        validation, self._validation = self._validation, None
        if validation is not None:
            with _without_inference_mode():
                validation.close()

    def on_exception(self, exception: BaseException) -> None:
        """End the program without communication, since the other workers may not have failed."""
        self.on_validation_end()
        if self.loop is not None:
            self._keeps_own_model = self.loop._step.transport.steps_locally
        self.loop = None
        self._training.__exit__(type(exception), exception, exception.__traceback__)

    def teardown(self) -> None:
        """End the program if training was left early, as Lightning's tuner does, and tear down as DDP does."""
        self.on_validation_end()
        self.on_train_end()
        super().teardown()

    def _save_complete_checkpoint(
        self,
        trainer: Trainer,
        save: Callable[..., None],
        filepath: Any,
        weights_only: bool | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        """Run `Trainer.save_checkpoint` on a model and a state from which all workers can resume."""
        with ExitStack() as stack:
            stack.enter_context(_without_inference_mode())
            # The other workers may be at different steps, so only the last common model is at hand. A party of a
            # federation would wait for them to get it.
            is_alone = self._is_requeued or trainer.interrupted
            if trainer.interrupted and (self._keeps_own_model or (self._has_server and self._is_party)):
                warn_in_script(
                    Expense(
                        "training was interrupted, so the checkpoint holds the model and optimizer of rank 0 only,"
                        " not the workers' average; prefer a regular checkpoint"
                    )
                )
            elif self.loop is not None and is_alone:
                if trainer.is_global_zero or self.loop.is_sharded:
                    stack.enter_context(self.loop._show_common())
            elif self.loop is not None:
                _average_copies(self.loop, trainer)
                stack.enter_context(self.loop._evaluate_on_all(_has_made_last_step(trainer)))
                stack.enter_context(nullcontext() if weights_only else self.loop.checkpoint())
            save(filepath, weights_only, *args, **kwargs)

    def optimizer_state(self, optimizer: Any) -> Any:
        """Return an optimizer's state; of an ended loop's, only what all workers have in common."""
        state = super().optimizer_state(optimizer)
        if self.loop is None and self._mesh is None and PROGRAM_KEY in state["param_groups"][0]:
            state["param_groups"][0][PROGRAM_KEY] = drop_own(state["param_groups"][0][PROGRAM_KEY])
        return state


class _EarlyHooks(Callback):  # type: ignore[misc]
    """The trainer's first callback. Lightning calls a strategy's hooks last, too late for the user's hooks."""

    def __init__(self) -> None:
        self._reported: dict[str, Any] = {}

    def _take_new_metrics(self, trainer: Trainer) -> dict[str, Any]:
        """Return what the module has logged since the last call; Lightning also keeps the older values."""
        earlier = self._reported
        self._reported = dict(trainer.callback_metrics)
        return {name: each for name, each in self._reported.items() if each is not earlier.get(name)}

    def on_validation_start(self, trainer: Trainer, pl_module: Any) -> None:
        """Call the strategy's `on_validation_start` before the user's hooks run."""
        trainer.strategy.on_validation_start()

    def on_validation_end(self, trainer: Trainer, pl_module: Any) -> None:
        """Refuse to stop or to lower the rate by a party's own metric."""
        loop = trainer.strategy.loop
        stops = any(isinstance(each, callbacks.EarlyStopping) for each in trainer.callbacks)
        if loop is not None and (stops or any(each.reduce_on_plateau for each in trainer.lr_scheduler_configs)):
            decider = "`EarlyStopping`" if stops else "`ReduceLROnPlateau`"
            require_pooled_metrics(loop, decider, "`on_validation_epoch_end`, unless `trainer.sanity_checking`")

    def on_train_batch_end(self, trainer: Trainer, pl_module: Any, outputs: Any, *_: Any) -> None:
        """Report to a federation, and stop with its run, which may end before the trainer has made all its steps."""
        loop = trainer.strategy.loop
        if loop is not None and trainer.strategy._has_server:
            log_numbers(self._take_new_metrics(trainer) | _read_loss(trainer, pl_module, outputs))
        if loop is not None and must_stop(loop, trainer.strategy._steps):
            trainer.fit_loop.epoch_loop.max_steps = trainer.global_step
            trainer.should_stop = True  # which makes it validate, and so save, once more

    def on_train_end(self, trainer: Trainer, pl_module: Any) -> None:
        """Synchronise the workers' models, and weight-averaging callbacks' copies, before the user's hooks."""
        loop = trainer.strategy.loop
        if loop is not None and trainer.strategy._has_server:
            log_numbers(self._take_new_metrics(trainer))
            trainer.strategy.on_train_end()
        elif loop is not None:
            loop._group.passes.synchronize(is_last=True)
            _average_copies(loop, trainer)


def _has_made_last_step(trainer: Trainer) -> bool:
    """Return whether the trainer has reached one of its limits."""
    if 0 < trainer.max_steps <= trainer.global_step:
        return True
    return bool(trainer.is_last_batch and 0 < trainer.max_epochs <= trainer.current_epoch + 1)


def _read_loss(trainer: Trainer, module: Any, outputs: Any) -> dict[str, Any]:
    """Return the loss of the module's last batch by name, if it has one."""
    metrics = {}
    loss = outputs.get("loss") if isinstance(outputs, dict) else None
    if loss is not None:  # Lightning has divided it for the accumulation
        metrics["loss"] = loss * (trainer.accumulate_grad_batches if module.automatic_optimization else 1)
    return metrics


def _average_copies(loop: Loop, trainer: Trainer) -> None:
    """Average, across workers, the model copies that Lightning's weight averaging callbacks keep.

    They are linear in the workers' models, so they can keep the average: their later mean is the same up to rounding.
    """
    for each in trainer.callbacks:
        if isinstance(each, _AVERAGING_CALLBACKS) and internals.get_average_model(each) is not None:
            loop.average_copy(internals.get_average_model(each))


@contextmanager
def _without_inference_mode() -> Iterator[None]:
    """Leave the inference mode of Lightning's validation on GPUs, whose tensors training could not update."""
    with torch.inference_mode(False), torch.no_grad():
        yield
