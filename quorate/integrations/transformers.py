"""Training by a Quorate program, such as local SGD or DiLoCo, in transformers' `Trainer` and its subclasses in TRL.

trainer = Trainer(model, arguments, train_dataset=data)
distribute(trainer, "diloco", period=8)
trainer.train()
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial, wraps
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from quorate.core.errors import QuorateError
from quorate.core.extras import require
from quorate.core.library_versions import OLDEST_FOR_TRAINER, require_attributes
from quorate.core.torch_internals import DDP_IGNORED
from quorate.integrations.epochs import keeps_loader_whole, must_stop, require_flag, require_pooled_metrics
from quorate.loops.distributed import _read_settings, distributed
from quorate.loops.log import log_numbers
from quorate.loops.loop import Loop
from quorate.loops.script.hooks import replace_attributes
from quorate.tasks.models import transformers_internals as internals

for _package, _version in OLDEST_FOR_TRAINER.items():
    require("Integrations with `Trainer`", _package, version=_version)

from transformers import EarlyStoppingCallback, Trainer, TrainerCallback  # noqa: E402

from quorate.integrations.trainer_work import TrainerWork  # noqa: E402

_OF_SPEED = ("_runtime", "_per_second", "epoch")
_UNSUPPORTED_OPTIMIZERS = {
    "lomo": "updates the parameters during the backward pass",
    "layerwise": "updates the parameters during the backward pass",
    "schedule_free": "replaces the parameters for evaluation",
}
"""Parts of names in `TrainingArguments.optim`, each with the reason why it is refused."""


def distribute[AnyTrainer: Trainer](
    trainer: AnyTrainer,
    program: str | Callable[..., Any] = "synchronous_sgd",
    *,
    codec: Any = None,
    federation: str | os.PathLike[str] | None = None,
    split_work: bool = False,
    **settings: Any,
) -> AnyTrainer:
    """Make `trainer.train()` train by a Quorate program instead of DDP. A single process trains as before.

    Evaluations and checkpoints see one model on all workers, as within `quorate.DistributedLoop.checkpoint`, and do not
    change the course of training. A checkpoint holds that model and the first worker's optimizer, and any number of
    workers can resume from it. After the last step, all have the average of their models.

    With FSDP2, the model is sharded within each node, and the program runs between the nodes.

    Args:
        trainer: A `transformers.Trainer`, or an instance of a subclass such as TRL's `SFTTrainer`. It is changed in
            place. A second call replaces the program of the first.
        program: The name of a program in recipes, or a function like one.
        codec: The codec, as `quorate.distributed` takes it; None for no compression.
        federation: The path of an invitation, as `quorate.distributed` takes it; `steps` defaults to the trainer's.
        split_work: Whether the workers share the work of a script for one machine, as with `quorate.split_work`. The
            trainer makes fewer steps, but has one machine's counters, schedule, validations and checkpoints.
        settings: The settings of the program, such as `period`, as `quorate.distributed` takes them.

    Returns:
        The trainer.

    Raises:
        QuorateError: If the program, the codec or a setting is wrong. If the trainer divides the model (DeepSpeed,
            FSDP1, tensor parallelism), ignores the other processes, or has an unsupported optimizer or checkpoint mode.
    """
    _require_supported(trainer)
    require_flag(split_work)
    _read_settings(program, codec, federation, settings)  # refuses wrong settings here, not in `train`
    timeout = float(trainer.args.ddp_timeout)
    if federation is not None and trainer.args.load_best_model_at_end:
        raise QuorateError(
            "with `load_best_model_at_end`, the workers of a federation would end with different models", "leave it out"
        )
    is_alone = federation is None and trainer.args.world_size == 1
    shards = None
    if _has_fsdp2(trainer):
        from quorate.integrations.trainer_shards import TrainerShards  # which imports much of torch

        shards = TrainerShards(trainer, federation is not None)
        is_alone = shards.is_alone
    work = None
    if keeps_loader_whole(split_work, federation, settings) and not is_alone:
        work = TrainerWork(trainer, shards, is_party=settings.get("samples") is not None)
    callback = _attach(trainer)
    callback._work = work
    arguments = {"program": program, "codec": codec, "timeout": timeout, "federation": federation} | settings
    callback.start = partial(distributed, **arguments)
    callback._has_server = federation is not None
    callback._steps = settings.get("steps")
    return trainer


def _has_fsdp2(trainer: Trainer) -> bool:
    return bool(getattr(trainer.accelerator, "is_fsdp2", False))  # older versions of accelerate lack it


def _require_supported(trainer: Trainer) -> None:
    """Raise `QuorateError` if `distribute` can't handle the trainer's parallelism, optimizer or checkpoints."""
    if not isinstance(trainer, Trainer):
        raise QuorateError(
            f"`distribute` takes a `transformers.Trainer`; got {type(trainer).__name__}",
            "for a loop of your own, use `with quorate.distributed(model, optimizer, ...):`",
        )
    args, accelerator = trainer.args, trainer.accelerator
    kind = accelerator.distributed_type.value
    parallelism = getattr(accelerator, "parallelism_config", None)  # older versions of accelerate have none
    has_fsdp2 = _has_fsdp2(trainer)
    dividing = {
        "DeepSpeed": trainer.is_deepspeed_enabled,
        "FSDP1": (trainer.is_fsdp_enabled and not has_fsdp2) or trainer.is_fsdp_xla_enabled,
        "a model that is sharded at loading": getattr(trainer, "is_distributed_loading_by_transformers", False),
        "tensor parallelism": getattr(trainer, "is_tp_enabled", False),  # of transformers 4
        "`parallelism_config`": parallelism is not None and parallelism.total_size > parallelism.dp_replicate_size,
        f"the distributed type {kind}": kind not in ("NO", "MULTI_CPU", "MULTI_GPU", "FSDP"),
    }
    for name, is_used in dividing.items():
        if is_used:
            raise QuorateError(
                f"`distribute` replaces DDP, or adds to FSDP2, but this trainer uses {name}",
                "remove it from the training arguments and from the configuration of `accelerate launch`",
            )
    if args.world_size == 1 and int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise QuorateError(
            f"{os.environ['WORLD_SIZE']} processes were started, but the trainer does not divide the data among them",
            "on CPUs, give `use_cpu=True` in the training arguments",
        )
    optimizer = getattr(args.optim, "value", args.optim)
    for part, reason in _UNSUPPORTED_OPTIMIZERS.items():
        if part in optimizer:
            raise QuorateError(
                f'`optim="{optimizer}"` {reason}, which `distribute` does not support', 'optim="adamw_torch"'
            )
    if getattr(args, "enable_jit_checkpoint", False):
        raise QuorateError(
            "with `enable_jit_checkpoint`, each worker saves when it receives a signal, but all must save in one step",
            "use `save_steps` instead",
        )


def _attach(trainer: Trainer) -> QuorateCallback:
    """Return the trainer's `QuorateCallback`; on the first call, add it and wrap the trainer's methods."""
    for each in trainer.callback_handler.callbacks:
        if isinstance(each, QuorateCallback):
            return each
    callback = QuorateCallback(trainer)
    # Trainer has events after evaluating, saving and loading, but none before them, and none for exceptions.
    contexts: dict[str, Callable[[], AbstractContextManager[Any]]] = {
        "train": callback.training,
        "evaluate": callback.averaged,
        "predict": callback.averaged,
        "save_model": callback._save_on_any,
        internals.LOG_SAVE_EVALUATE: callback.averaged_if_due,
        internals.SAVE_CHECKPOINT: callback.checkpoint,
        internals.LOAD_BEST_MODEL: callback.finish_before_loading,
        internals.LOAD_OPTIMIZER: partial(_load_on_host, trainer),
    }
    require_attributes("transformers", trainer, *contexts)
    trainer.callback_handler.callbacks.insert(0, callback)  # the others see the average in `on_train_end`
    for name, context in contexts.items():
        setattr(trainer, name, _run_within(context, getattr(trainer, name)))
    trainer.training_step = partial(callback._run_training_step, trainer.training_step)
    trainer.accelerator.prepare_model = partial(_prepare_model, trainer, trainer.accelerator.prepare_model)
    return callback


def _prepare_model(
    trainer: Trainer, prepare: Callable[..., Any], model: torch.nn.Module, *args: Any, **kwargs: Any
) -> Any:
    """Let Accelerate wrap a model in a DDP that ignores all parameters but the smallest, since it needs one.

    Scripts may rely on the wrapper. Its buckets would be an unused copy of the model, and its broadcast would send
    weights that all workers have.
    """
    if model is not trainer.model:  # the script's other models keep their DDP
        return prepare(model, *args, **kwargs)
    trainable = [each for each in model.parameters() if each.requires_grad]
    kept = min(trainable, key=torch.numel, default=None)
    ignored = list(getattr(model, DDP_IGNORED, ()))
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if parameter is not kept:
            ignored += [name, f".{name}"]  # DDP writes the root module's own parameters in both ways
    with replace_attributes(model, **{DDP_IGNORED: ignored}):
        return prepare(model, *args, **kwargs)


class _HostArguments:
    """Training arguments whose device is the CPU."""

    device = torch.device("cpu")

    def __init__(self, arguments: Any) -> None:
        self._arguments = arguments

    def __getattr__(self, name: str) -> Any:
        return getattr(self._arguments, name)


@contextmanager
def _load_on_host(trainer: Any) -> Iterator[None]:
    """Keep a trainer from reading the optimizer's file onto its GPU; it may hold the state of several workers."""
    arguments = trainer.args
    trainer.args = _HostArguments(arguments)
    try:
        yield
    finally:
        trainer.args = arguments


def _run_within(context: Callable[[], AbstractContextManager[Any]], method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `method` so that each call runs inside a new `context()`."""

    @wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        with context():
            return method(*args, **kwargs)

    return wrapper


class QuorateCallback(TrainerCallback):  # type: ignore[misc]
    """Runs `quorate.distributed` from the beginning of a trainer's training to its end. `distribute` adds it."""

    start: Callable[..., AbstractContextManager[Loop | None]]
    """`quorate.distributed` with the program and its settings bound."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer, self._stack = trainer, ExitStack()
        self._has_server = False
        self._steps: int | None = None
        self._work: TrainerWork | None = None
        self._loss: Any = None  # of the batches of the present step
        self.loop: Loop | None = None
        """The loop of `quorate.distributed` during training on several processes, and None at other times."""

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        """Start the program. The trainer has restored the model and the optimizer by now."""
        self._abort(RuntimeError("training restarts"))  # `auto_find_batch_size` begins again after an error
        trainer = self._trainer
        counts_later = self._work is not None and self._work.is_party  # with the other parties
        steps = self._steps or (trainer.args.max_steps if counts_later else trainer.state.max_steps)
        length = {"steps": steps} if steps > 0 and (self._has_server or self._work) else {}
        context = self.start(trainer.model_wrapped, trainer.optimizer, scheduler=trainer.lr_scheduler, **length)
        loop: Any = self._stack.enter_context(context)
        self.loop = loop
        if loop is not None:
            loop._adapt_to_framework()
        if self._work is not None:
            self._work.begin(self._stack)

    def _run_training_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loss = step(*args, **kwargs)
        if self._has_server:
            own = loss.detach() * (1 if self._work is None else self._work.scale)
            self._loss = own if self._loss is None else self._loss + own
        return loss

    def on_pre_optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        """Report the step's loss to a federation."""
        log_numbers({"loss": self._loss})
        self._loss = None

    def on_evaluate(self, *args: Any, metrics: Any = None, **kwargs: Any) -> None:
        """Report an evaluation to a federation, and refuse to stop or to lower the rate by a party's own metric."""
        trainer = self._trainer
        stops = any(isinstance(each, EarlyStoppingCallback) for each in trainer.callback_handler.callbacks)
        if self.loop is not None and (stops or isinstance(trainer.lr_scheduler, ReduceLROnPlateau)):
            decider = "`EarlyStoppingCallback`" if stops else "`ReduceLROnPlateau`"
            require_pooled_metrics(self.loop, decider, "`compute_metrics`")
        log_numbers({name: each for name, each in (metrics or {}).items() if not name.endswith(_OF_SPEED)})

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Stop with a federation's run, which may end before the trainer has made all its steps."""
        if self._work is not None:
            self._work.update_epoch()
        if self.loop is not None and must_stop(self.loop, self._steps):
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"
            control.should_evaluate |= args.eval_strategy == "steps"

    def on_epoch_end(self, *args: Any, **kwargs: Any) -> None:
        """End the pass of `split_work`."""
        if self._work is not None:
            self._work.end_epoch()

    def on_train_end(self, *args: Any, **kwargs: Any) -> None:
        """End the program, which leaves the same model on all workers."""
        self.loop = None
        self._stack.close()

    def _abort(self, error: BaseException) -> None:
        """End the program without communication, since the other workers may not have failed."""
        self.loop = None
        self._stack.__exit__(type(error), error, error.__traceback__)

    @contextmanager
    def training(self) -> Iterator[None]:
        """Return a context that ends the program if training fails."""
        try:
            with nullcontext() if self._work is None else self._work.attach():
                yield
        except BaseException as error:
            self._abort(error)
            raise

    @contextmanager
    def finish_before_loading(self) -> Iterator[None]:
        """Return a context that ends the program first, so that the last average does not replace loaded weights."""
        self.on_train_end()
        yield

    def averaged(self) -> AbstractContextManager[Any]:
        """Return a context in which all workers have the same model."""
        if self.loop is None:
            return nullcontext()
        return self.loop._evaluate_on_all(is_last=self._trainer.control.should_training_stop)

    def _save_on_any(self) -> AbstractContextManager[Any]:
        """Return a context for `save_model`, which a callback may call on rank 0 alone."""
        return nullcontext() if self.loop is None else self.loop._save_on_any(with_state=False)

    def averaged_if_due(self) -> AbstractContextManager[Any]:
        """Return one context for an evaluation, a checkpoint and their callbacks, if any is due."""
        control = self._trainer.control
        return self.averaged() if control.should_evaluate or control.should_save else nullcontext()

    def checkpoint(self) -> AbstractContextManager[Any]:
        """Return a context in which to save the model, and the optimizer if that is saved."""
        return self.averaged() if self.loop is None or self._trainer.args.save_only_model else self.loop.checkpoint()
