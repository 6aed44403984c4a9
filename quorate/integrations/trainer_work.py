"""`distribute(trainer, split_work=True)`: the epochs and counters of `Trainer` follow the run's clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from itertools import chain, islice
from statistics import fmean
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler
from transformers import Trainer, optimization

from quorate.core.errors import QuorateError
from quorate.core.library_versions import require_attributes, require_version
from quorate.integrations.epochs import Epochs
from quorate.loops.script.hooks import replace_attributes
from quorate.loops.script.repeats import Role
from quorate.loops.script.script_objects import find_length
from quorate.tasks.models.transformers_internals import (
    COUNT_TOKENS,
    LOAD_TRAINING_STATE,
    LOG_SAVE_EVALUATE,
    RUN_EPOCH,
    has_created_scheduler,
)


def _require_splittable(trainer: Trainer) -> None:
    # The trainer must end a shorter accumulation by its batches, since its local count of them can't be changed.
    require_version("Trainers with `split_work`", "transformers", "5.27")
    require_attributes("transformers", trainer, "get_batch_samples", "get_resumed_dataloader")
    args = trainer.args
    if getattr(args, "train_sampling_strategy", None) == "batch_rebalance":
        raise QuorateError(
            '`train_sampling_strategy="batch_rebalance"` divides the data itself, so `split_work` can\'t',
            'train_sampling_strategy="group_by_length"',
        )
    if hasattr(args, "num_generations"):
        raise QuorateError(
            f"`{type(trainer).__name__}` shares its generations among processes and steps, so each needs all batches",
            "leave out `split_work`",
        )


class _WholeLoader:
    """The training loader, as Accelerate has not sharded it. It notes where the trainer wants to begin."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        self.epoch = 0
        self.first = 0
        self.length: int | None = None
        """That of a party's epochs, once it is known."""

    def __getattr__(self, name: str) -> Any:
        if name == "loader":
            raise AttributeError(name)
        return getattr(self.loader, name)

    def __len__(self) -> int:
        return self.length or len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        yield from islice(self.loader, self.first, None)  # a generator, so that an unused one starts no processes

    def resume(self, num_batches: int) -> _WholeLoader:
        self.first = num_batches
        return self

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        parts = [getattr(self.loader, name, None) for name in ("batch_sampler", "sampler", "dataset")]
        for each in (self.loader, *parts):
            if each is not None and hasattr(each, "set_epoch"):
                each.set_epoch(epoch)


class _PartyEpochs:
    """Corrects what a trainer has computed from its own loader, once the parties have counted their batches."""

    def __init__(self, trainer: Trainer) -> None:
        require_attributes("transformers", trainer, LOAD_TRAINING_STATE, RUN_EPOCH)
        self._trainer = trainer
        self._lengths: dict[str, int] = {}  # the arguments of `RUN_EPOCH` that change

    def list_replacements(self) -> dict[str, Any]:
        """Return the trainer's methods that depend on the length of an epoch."""
        trainer = self._trainer
        return {
            LOAD_TRAINING_STATE: partial(self._load_state, getattr(trainer, LOAD_TRAINING_STATE)),
            RUN_EPOCH: partial(self._run_epoch, getattr(trainer, RUN_EPOCH)),
        }

    def _load_state(self, load: Callable[..., Any], *args: Any, **kwargs: Any) -> tuple[int, int]:
        load(*args, **kwargs)
        return 0, 0  # the epoch and the batch of a checkpoint are not known yet

    def follow(self, loader: _WholeLoader) -> None:
        """Give the trainer's state and its own schedule the length of a run over all parties' data."""
        trainer = self._trainer
        args = trainer.args
        state = trainer.state
        epochs, steps, *_, batches, max_steps = trainer.set_initial_training_values(args, loader)
        done_epochs, done_steps = divmod(state.global_step, steps)
        self._lengths = {
            "steps_in_epoch": batches,
            "num_update_steps_per_epoch": steps,
            "epochs_trained": done_epochs,
            "steps_trained_in_current_epoch": 0
            if args.ignore_data_skip
            else done_steps * args.gradient_accumulation_steps,
        }
        state.max_steps = max_steps
        state.num_train_epochs = epochs
        state.compute_steps(args, max_steps)
        if has_created_scheduler(trainer) and isinstance(trainer.lr_scheduler, LambdaLR):
            self._rebuild_schedule(trainer.lr_scheduler, max_steps)

    def _rebuild_schedule(self, scheduler: LambdaLR, steps: int) -> None:
        trainer = self._trainer
        with replace_attributes(trainer, lr_scheduler=None):
            scheduler.lr_lambdas = trainer.create_scheduler(num_training_steps=steps).lr_lambdas
        factors = (each(scheduler.last_epoch) for each in scheduler.lr_lambdas)
        for group, base, factor in zip(scheduler.optimizer.param_groups, scheduler.base_lrs, factors, strict=True):
            group["lr"] = base * factor

    def _run_epoch(self, run: Callable[..., None], *, epoch: int, **arguments: Any) -> None:
        run(**arguments | self._lengths, epoch=epoch + self._lengths.get("epochs_trained", 0))


class TrainerWork:
    """Gives a trainer this worker's batches, and is its `Counters`.

    Args:
        shards: The `TrainerShards`, if several processes together are one machine.
        is_party: Whether the trainer has `samples`.

    Raises:
        QuorateError: If the trainer's batches can't be dealt out.
    """

    counts_micro_batches = True
    _loader: _WholeLoader
    _epochs: Epochs

    def __init__(self, trainer: Trainer, shards: Any = None, is_party: bool = False) -> None:
        _require_splittable(trainer)
        self._party = _PartyEpochs(trainer) if is_party else None
        self._shards = shards
        self._trainer = trainer
        self._skipped = 0  # the steps just before the present one
        self._are_real: deque[bool | None] = deque()  # of a divided step's next batches; None: another worker has it
        self._losses: list[torch.Tensor] = []  # of the last step that was computed
        self._is_split = False
        self._has_partial_loss = False  # since the processes have shared the micro-batches of a step
        self._logged_step = -1
        self.scale = 1.0
        """The batches of one machine for which the present batch counts."""

    @property
    def is_party(self) -> bool:
        """Whether the length of an epoch depends on the other parties' data."""
        return self._party is not None

    def attach(self) -> AbstractContextManager[None]:
        """Return the context in which to run `trainer.train`."""
        trainer = self._trainer
        require_attributes("transformers", trainer, LOG_SAVE_EVALUATE, COUNT_TOKENS)
        return replace_attributes(
            trainer,
            **{LOG_SAVE_EVALUATE: partial(self._average_loss_after_epoch, getattr(trainer, LOG_SAVE_EVALUATE))},
            **{COUNT_TOKENS: partial(self._count_seen_tokens, getattr(trainer, COUNT_TOKENS))},
            floating_point_ops=partial(self._count_operations, trainer.floating_point_ops),
            get_total_train_batch_size=partial(self._count_samples, trainer.get_total_train_batch_size),
            get_train_dataloader=partial(self._make_loader, trainer.get_train_dataloader),
            get_resumed_dataloader=_WholeLoader.resume,
            get_batch_samples=partial(self._take_batches, trainer.get_batch_samples),
            training_step=partial(self._run_training_step, trainer.training_step),
            **({} if self._party is None else self._party.list_replacements()),
        )

    def begin(self, stack: ExitStack) -> None:
        """Follow the clock of the open loop, until the stack is closed."""
        trainer = self._trainer
        self._loader = trainer.callback_handler.train_dataloader
        self._epochs = Epochs(self, stack)
        self._epochs.data_seed = trainer.args.data_seed
        self._epochs.set_clock()
        if self._party is not None and self._epochs.has_own_data:
            self._loader.length = self._epochs.count_batches(self._loader.loader)
            self._party.follow(self._loader)
            self._epochs.set_length(trainer.state.max_steps)
        scheduler = getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler)
        if not isinstance(scheduler, LRScheduler | optimization.GreedyLR):
            raise QuorateError(
                f"`split_work` can't call a `{type(scheduler).__name__}` for the steps that a latecomer skips",
                "use a subclass of `torch.optim.lr_scheduler.LRScheduler`",
            )

    def _make_loader(self, make: Callable[[], Any]) -> _WholeLoader:
        with replace_attributes(self._trainer.accelerator, prepare_data_loader=lambda loader, *_, **__: loader):
            loader = make()
        return _WholeLoader(loader if self._shards is None else self._shards.divide(loader))

    @property
    def _workers(self) -> int:
        """The trainer's processes of which each stands for one machine; those of a sharded model do so together."""
        return int(self._trainer.accelerator.num_processes) // (1 if self._shards is None else len(self._shards.ranks))

    def _count_alone(self) -> AbstractContextManager[None]:
        """Return a context in which the trainer counts only its own tokens, and leaves each loss as it is."""
        if not self._is_split or self.is_party:
            return nullcontext()
        return replace_attributes(self._trainer.args, average_tokens_across_devices=False)

    def _take_batches(
        self, take: Callable[..., Any], epoch_iterator: Iterator[Any], num_batches: int, device: Any
    ) -> Any:
        self._skipped = 0
        self._are_real.clear()
        self._is_split = self._epochs.can_split(self._loader.loader)
        if not self._is_split:
            return take(epoch_iterator, num_batches, device)
        epoch = self._epochs.current or self._epochs.begin(self._loader.loader, self._loader.first)
        taken = epoch.take_step()
        batches = [batch for batch, _ in taken]
        if self._epochs.repeated_steps.is_open:
            return batches + list(islice(epoch, num_batches - len(batches))), None
        self._losses = []
        if not taken or not epoch.divider.is_dividing:
            with self._count_alone():
                batches, tokens = take(chain(batches, epoch), num_batches, device)
            return batches, self._average_tokens(tokens, 1.0, is_exact=False)
        # The trainer counts its batches to tell when it steps. So it gets all, but only computes the last ones.
        divider = epoch.divider
        left_out = max(0, len(divider.step) - len(taken))
        self._are_real.extend([None] * left_out + [is_real for _, is_real in taken])
        self._has_partial_loss |= divider.is_in_order
        own = [batch for batch, is_real in taken if is_real]
        with self._count_alone():
            _, tokens = take(iter(own), len(own), device)
        is_exact = divider.are_all_dividing
        factor = divider.part.factor
        if divider.step:
            tokens = self._average_tokens(tokens, factor if is_exact else 1 / divider.share, is_exact)
        elif (tokens := self._average_tokens(tokens, float(factor > 0), is_exact)) is not None and is_exact:
            tokens = tokens * (factor or 1.0)  # a cut batch counts by its tokens, in place of its rows
        if tokens is not None and divider.is_in_order and not is_exact:
            divider.divisor.note_denominator(float(tokens.flatten()[0]))
        return [batches[0]] * left_out + batches, tokens

    def _average_tokens(self, tokens: Any, factor: float, is_exact: bool) -> Any:
        """Return the trainer's `num_items_in_batch`, given this process's tokens and their factor.

        Args:
            is_exact: Whether the mean of all workers' products is the count of the whole step.
        """
        if self._epochs.draws_batches:
            return None  # the trainer then takes each batch's own mean
        processes = self._epochs.processes
        joins_shards = self._trainer.args.average_tokens_across_devices and processes.shards > 1 and not self.is_party
        if tokens is None or (factor == 1 and not is_exact and not joins_shards):
            return tokens
        tokens = torch.as_tensor(tokens)
        count = factor * float(tokens.flatten()[0])
        if joins_shards:
            count = fmean(processes.gather(count))
        elif is_exact:
            count = fmean(processes.gather_replicas(count))
        return torch.full_like(tokens, count or 1.0, dtype=torch.float32)

    def _run_training_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return a batch's share of the step's loss, which the trainer adds up."""
        self.scale = 1.0
        if self._epochs.current is None:
            return step(*args, **kwargs)
        if self._epochs.repeated_steps.is_open:
            self._epochs.repeated_steps.show_gradients()
            return sum(self._losses) / self._trainer.current_gradient_accumulation_steps
        divider = self._epochs.current.divider
        is_real = self._are_real.popleft() if self._are_real else True
        self.scale = divider.part.factor if is_real else 0.0
        if is_real is None:
            return torch.zeros((), device=self._trainer.args.device)
        divider.repeats.begin(Role(is_real))
        with self._count_alone():
            self._losses.append(step(*args, **kwargs) * self.scale)
        divider.repeats.end()
        return self._losses[-1] * (1 + self._skipped)  # the trainer divides its sum by a difference of global steps

    @property
    def _weight(self) -> float:
        """That of the present batch in a count that the trainer adds up over its processes."""
        return self.scale / self._workers if self._is_split else 1.0

    def _count_operations(self, count: Callable[[Any], int], inputs: Any) -> float:
        return self._weight * count(inputs)

    def _count_seen_tokens(self, count: Callable[[Any], None], inputs: Any) -> None:
        accelerator = self._trainer.accelerator
        gather = accelerator.gather

        def add_up(tokens: torch.Tensor) -> torch.Tensor:
            return gather(tokens.double() * self._weight).sum().round().long()  # type: ignore[no-any-return]

        with replace_attributes(accelerator, gather=add_up):
            count(inputs)

    def _count_samples(self, count: Callable[[Any], int], args: Any) -> int:
        return count(args) // self._workers

    def _average_loss_after_epoch(self, log: Callable[..., Any], loss: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        """Give the trainer's sum of losses the mean of all processes, which it takes for its logs, but not its result.

        The trainer calls this after each step, and once more after an epoch. A message in each step would delay it.
        """
        step = self.get_step()
        if step == self._logged_step and self._has_partial_loss:
            self._has_partial_loss = False
            loss.fill_(fmean(self._epochs.processes.gather_replicas(float(loss))))
        self._logged_step = step
        return log(loss, *args, **kwargs)

    def update_epoch(self) -> None:
        """Correct the fractional epoch, which the trainer computes from the batches that it has seen."""
        state = self._trainer.state
        if self._epochs.current is not None:
            length = find_length(self._loader) or state.max_steps * self._trainer.args.gradient_accumulation_steps
            state.epoch = self._loader.epoch + self._epochs.current.position / length

    def end_epoch(self) -> None:
        """End the pass; the next one begins at its first batch."""
        self._epochs.end()
        self._loader.first = 0

    def get_step(self) -> int:
        """See `Counters`."""
        return int(self._trainer.state.global_step)

    def get_last_step(self) -> int:
        """See `Counters`."""
        return int(self._trainer.state.max_steps)

    def get_accumulation(self) -> int:
        """See `Counters`."""
        return int(self._trainer.args.gradient_accumulation_steps)

    def skip(self, batches: int, steps: int) -> None:
        """See `Counters`."""
        self._skipped += steps
        self._trainer.state.global_step += steps
        self.update_epoch()
