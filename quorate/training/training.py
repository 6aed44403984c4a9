"""A task prepared for n workers: flat parameters, data shards, batches, gradients, evaluation."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property
from math import ceil
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from quorate.core.device_time import finish
from quorate.core.devices import move_model
from quorate.core.errors import QuorateError
from quorate.core.global_generators import seed_temporarily
from quorate.core.layout import Layout
from quorate.core.model_draws import seed_others
from quorate.core.prng import Rand
from quorate.tasks import Data, Task, logits
from quorate.tasks.data.placement import move_loss
from quorate.tasks.partitions import Partition, keep_groups, without_seed
from quorate.training.data_shards import DataShards
from quorate.training.gradient import (
    Batch,
    Gradient,
    Objective,
    TaskError,
    changing_buffers,
    describe_exception,
    smallest_batch,
)
from quorate.training.losses.loss_weights import LossWeights, Normalizers, combine_counts
from quorate.training.metrics.accuracy_probe import resolve_accuracy
from quorate.training.metrics.evaluation import (
    MOST_SAMPLES,
    _ForwardFailed,
    compute_output,
    outputs_on,
    samples_at_once,
)
from quorate.training.metrics.measurement import LOSS, measure_pieces, measure_whole
from quorate.training.model_building import build_model
from quorate.training.modes import note_evaluation_mode
from quorate.training.replicated_batches import ReplicatedBatches
from quorate.training.unfreezing import first_steps

if TYPE_CHECKING:
    from quorate.tasks.models.identity import BaseIdentity
    from quorate.training.own_code import OwnCodeRunner
    from quorate.training.script import Script

_BUFFER_FACTORS = {"frozen": 0.0}  # of the changes of buffers, by the task's rule; 1 under the others
_COPIES = 4  # of the parameters, that a worker needs besides activations: a gradient, and two for the optimizer


class Training:
    """A task's data and model, prepared for the workers of a program.

    Args:
        task: the model, its loss and data.
        partition: the function that divides the training data among the workers.
        size: number of workers.
        rand: the run's random stream.
        device: the device of the model and the parameters; the data move there batch by batch.

    Raises:
        RecipeError: if the partition does not support this number of workers, or the model has no trainable parameters.
    """

    ranks_overlap: ClassVar[bool] = False
    """Whether some workers begin a step before others have finished the previous one, so that each counts its own
    bytes.
    """
    in_loop: ClassVar[bool] = False
    """Whether the user's own loop computes gradients and updates, so that a program can't run trials of them."""
    as_loop: ClassVar[bool] = False
    """Whether `auto` decides with only what a user's own loop knows and can do: in a loop, or to forecast one."""
    has_common_batches: ClassVar[bool] = True
    """Whether each worker can compute the gradient of the first worker's first batch, with the whole model."""
    old_rules = False
    """Whether the run began with version 0.1 or 0.2; see `quorate.runs.run_folder.has_old_rules`."""
    script: Script | None = None
    """The user's script, if its own loop computes the gradients and updates."""
    own_code: OwnCodeRunner | None = None
    """The runner of the user's training function, if the task has one."""
    _counted: tuple[Any, Any, Any, Normalizers] | None = None
    _mean_batch: tuple[Any, Any, float] | None = None

    def __init__(
        self, task: Task, partition: Partition, size: int, rand: Rand, device: torch.device | str = "cpu"
    ) -> None:
        """Shard the task's data among `size` workers, and build the model, its flat layout and its `Gradient`."""
        self._shares = DataShards(task.train, keep_groups(partition, task), size, rand)
        self.task, self.size, self.rand = task, size, rand
        self.samples = len(task.train)
        """Number of all training samples, the first ones of `train`; an attack may append others."""
        self.shards, self._sizes = self._shares.shards, self._shares.sizes
        self.original_shards: Sequence[Tensor] = tuple(self.shards)
        """The shards as partitioned, without samples that an attack has replaced."""
        self._original: DataShards | None = None
        self._is_random = getattr(without_seed(partition), "divides", None) == "at_random" and not task.train.absent
        self.memory: dict[int, float] = {}
        """Memory in bytes that each machine has for training, by rank; unlimited if absent. See `divided_batch`."""
        self.weights = None if task.training.objective == "workers" else self._shares.weights
        """Each worker's weight, by default its fraction of the samples; they sum to 1. None if all are equal."""
        self.device = torch.device(device)
        """Where the model computes; after `move_to`, the flat parameters may still be on the CPU."""
        self.train = task.train.with_device(device)
        objective = Objective(
            self._build_model(device),
            move_loss(task.loss, device),
            task.l2,
            task.distance_correlation,
            task.training.nopeek_statistic,
        )
        later = {f"model.{name}": step for name, step in first_steps(objective.model, task.unfreeze).items()}
        self.base_model = self._identify_base_model(objective, later)
        """The identity of the frozen or pretrained weights, which must be the same on all workers."""
        self.layout = Layout.from_module(objective, self._changing_buffers(objective), later)
        self._initial = self.layout.flatten(objective)
        factor = self._buffer_factor if task.buffers.name == "first" else _BUFFER_FACTORS.get(task.buffers.name)
        self.gradient = Gradient(objective, self.layout, self.train, task.training, factor)
        self.gradient.is_lenient = task.rules.before_0_10
        self._of_task = self.gradient  # which a simulation of times replaces
        if task.trains_itself:  # and sets the model's mode
            from quorate.training.own_code import OwnCodeRunner

            self.own_code = OwnCodeRunner(task, self.gradient, rand)
        else:
            task = note_evaluation_mode(task, objective.model)
        self.task = resolve_accuracy(task, objective)

    def _build_model(self, device: torch.device | str) -> nn.Module:
        """Build the model, with its initial parameters and buffers."""
        seed = self.rand.fold("model").seed
        with seed_temporarily(seed, device), seed_others(seed):
            model = build_model(self.task.model)
            if any(is_lazy(each) for each in (*model.parameters(), *model.buffers())):
                from quorate.training.initial_weights import initialize_lazy_modules

                initialize_lazy_modules(model, self.task.train, self.rand.fold("lazy"))
        if self.task.weights is not None:
            from quorate.training.initial_weights import load_weights

            load_weights(model, self.task.weights)
        return model.to(device)

    def move_to(self, device: torch.device | str, *, model_only: bool = False) -> None:
        """Move the model from the CPU to a GPU, before a program uses it; no second model is built.

        Args:
            model_only: Whether `initial()`, and thus all of the programs' parameters and gradients, stay on the CPU.

        Raises:
            RecipeError: if the device lacks the model's dtype, or the memory for it.
        """
        from quorate.training.device_gradient import DeviceGradient  # which a run on CPUs does not load

        before, device = self._of_task, torch.device(device)
        objective = before.objective
        objective.loss = move_loss(objective.loss, device)
        before.adopt(self._initial[:])  # a new view, since the module may hold other parameters by now
        move_model(objective.model, device)
        self._use_device(device)
        self._initial = self._initial if model_only else self._initial.to(device)
        kind = DeviceGradient if model_only else Gradient
        self.gradient = self._of_task = kind(objective, self.layout, self.train, before.settings, before.buffer_factors)
        self.gradient.adopt(self._initial)

    def _use_device(self, device: torch.device) -> None:
        """Send future batches to a device, and clear the caches computed on the previous one."""
        if device.type == "cuda" and device.index is not None:
            torch.cuda.set_device(device)
        self.device, self.train, self._counted = device, self.train.with_device(device), None
        for name in ("replicated_batches", "loss_weights"):
            vars(self).pop(name, None)

    def _identify_base_model(self, objective: Objective, trained_later: Collection[str]) -> BaseIdentity | None:
        """Return the identity of the pretrained and frozen weights; None if there are none."""
        if self.task.base_model is None and all(each.requires_grad for each in objective.parameters()):
            return None
        from quorate.tasks.models.identity import BaseIdentity

        names = [name.removeprefix("model.") for name in trained_later]
        found = (self.task.base_model or BaseIdentity()).with_frozen(objective.model, names)
        if self.task.weights is not None:
            found.require_same_base(self.task.weights, objective.model)
        return found

    def _changing_buffers(self, objective: Objective) -> Collection[str]:
        """Return the names of the buffers that training changes."""
        task = self.task
        found = changing_buffers(objective, self.train, self.rand.fold("buffers"), has_tokens=bool(task.tokens))
        if not task.trains_itself:
            return found
        from quorate.training.own_code import list_averaged

        return found | list_averaged(objective.model, task)

    def _buffer_factor(self, batch: Batch) -> float:
        """Return the factor for a batch's buffer changes.

        The factor makes their weighted mean follow the [buffers] setting.
        """
        rule = self.task.buffers.name
        if rule != "first":
            return _BUFFER_FACTORS.get(rule, 1.0)
        first = 1 / self.size if self.weights is None else self.weights[0]
        return 1 / first if batch.stream[1] == 0 else 0.0

    @property
    def replica_weights(self) -> Sequence[float] | None:
        """The workers' weights for programs with diverging replicas.

        The value is None if shard sizes differ by at most one sample.
        """
        return self.weights if max(self._sizes) - min(self._sizes) > 1 and not self.old_rules else None

    def relative_weight(self, rank: int) -> float:
        """Return a worker's weight divided by the mean weight; programs without weighted averages scale steps by it."""
        weights = self.replica_weights
        return 1.0 if weights is None else weights[rank] * self.size

    @property
    def measured_jointly(self) -> bool:
        """Whether the workers evaluate the model together, because other machines may have the test data."""
        return self.task.test.of_parties

    @cached_property
    def replicated_batches(self) -> ReplicatedBatches:
        """Batches of the undivided data, whose gradients several workers compute."""
        return ReplicatedBatches(self.gradient, self.rand, sum(self._sizes))

    @cached_property
    def smallest_batch(self) -> int:
        """The smallest batch size the model can train with: 2 for some models with batch normalisation, else 1."""
        return smallest_batch(self.gradient.objective, self.train, self.rand.fold("buffers"))

    def initial(self) -> Tensor:
        """Return the initial parameters (d,), equal on all workers; read-only."""
        return self._initial

    def with_frozen(self, parameters: Tensor, step: int) -> Tensor:
        """Return the parameters (d,) with those that are frozen in a step reset to their initial values.

        Averaging equal values can change them by a rounding error.
        """
        entries = self.layout.at(step).frozen_entries
        parameters = parameters.clone() if entries else parameters
        for place in entries:
            parameters[place] = self._initial[place]
        return parameters

    def untrained_state(self, parameters: Tensor) -> dict[str, Tensor]:
        """Return the entries of the model's state dict that are not among the flat parameters (d,), by name.

        These are frozen parameters, constant buffers, and further names of shared parameters.
        """
        self.gradient.adopt(parameters)
        trained = {name.removeprefix("model.") for name, _, _ in self.layout.places}
        held = self.gradient.objective.model.state_dict()
        return {name: tensor for name, tensor in held.items() if name not in trained and isinstance(tensor, Tensor)}

    def replace_shard(self, rank: int, data: Data) -> None:
        """Replace a worker's samples by the same number of other samples, before training starts."""
        from quorate.tasks.data.edited import EditedSamples, append_samples

        first = len(self.train)
        if isinstance(data, EditedSamples):
            joined: Data = append_samples(self.train, data)
        else:
            x, y = torch.cat([self.train.x, data.x.cpu()]), torch.cat([self.train.y, data.y.cpu()])
            weights = self.train.sampling_weights
            weights = None if weights is None else torch.cat([weights, weights[self.shards[rank]]])
            joined = self.train._with_samples(x, y, weights)
        self.train = self.gradient.data = joined.with_device(self.device)
        self.task = replace(self.task, train=joined)
        self.shards[rank] = torch.arange(first, first + len(data))

    def batch(self, rank: int, step: int, size: int | Literal["full"]) -> Batch:
        """Return a worker's batch of a step, counted from 0; see `DataShards.indices`."""
        for later in range(step + 1, step + 1 + self.train.read_ahead):
            self.gradient.expect(self._make_batch(rank, later, size))
        return self._make_batch(rank, step, size)

    def _make_batch(self, rank: int, step: int, size: int | Literal["full"]) -> Batch:
        """Return the `Batch` with a worker's sample indices and random stream for a step."""
        return Batch(
            self._shares.indices(rank, step, size), self._batch_size(rank, size), ("forward", rank, step), self.rand
        )

    @property
    def joins_batches(self) -> bool:
        """Whether the batches of several workers in a step count as one batch."""
        return self.size > 1 and self.task.training.objective == "samples"

    @cached_property
    def loss_weights(self) -> LossWeights:
        """The loss terms that need reweighting when a batch is split, found at the initial parameters."""
        self._of_task.adopt(self._initial)
        return self._of_task.loss_weights

    def count(self, parameters: Tensor, batch: Batch, keep: bool = True) -> list[float]:
        """Return the normaliser of each term of the loss for a batch; see `Gradient.count`."""
        return self.gradient.count(parameters, batch, keep=keep)

    def count_step(self, parameters: Tensor, step: int, size: int | Literal["full"], parts: int = 1) -> Normalizers:
        """Return the normalisers of the batches of all workers in a step; a simulation counts them once."""
        key, at = (step, size, parts), parameters if self.loss_weights.need_forward else None
        last = self._counted
        if last is None or last[0] != key or last[1] is not at or last[2] is not self._sizes:
            batches = [self._make_batch(rank, step, size)._replace(parts=parts) for rank in range(self.size)]
            counts = [self.count(parameters, each, False) for each in batches]
            whole = combine_counts(counts, [each.size for each in batches], self.weights or [1 / self.size] * self.size)
            last = self._counted = key, at, self._sizes, whole
        return last[3]

    def mean_batch(self, size: int | Literal["full"]) -> float:
        """Return the mean number of samples in the workers' batches."""
        last = self._mean_batch
        if last is None or last[0] != size or last[1] is not self._sizes:
            total = sum(self._batch_size(rank, size) for rank in range(self.size))
            last = self._mean_batch = size, self._sizes, total / self.size
        return last[2]

    def _batch_size(self, rank: int, size: int | Literal["full"]) -> int:
        """Return the requested batch size, capped at the size of the worker's shard; "full" means the shard."""
        return self._sizes[rank] if size == "full" else min(size, self._sizes[rank])

    def divided_batch(self, rank: int, step: int, sizes: Sequence[int], drawn: Sequence[int]) -> Batch:
        """Return a worker's batch of a step, counted from 0, when the workers' batch sizes differ.

        If the data is partitioned at random, the batches together form one batch of all data, so that no sample counts
        more because a fast worker has it. Otherwise each worker draws from its own shard. Machines with little `memory`
        accumulate the gradient over micro-batches.

        Args:
            sizes: the batch size of each worker.
            drawn: the number of samples that each worker has drawn in earlier steps.
        """
        if self._undivided is None:
            indices = self._shares.next_indices(rank, drawn[rank], sizes[rank])
        else:
            first = sum(drawn) + sum(sizes[:rank])
            indices = self._undivided.next_indices(0, first, sizes[rank])
        return Batch(
            indices, len(indices), ("forward", rank, step), self.rand, self._count_micro_batches(rank, len(indices))
        )

    def _count_micro_batches(self, rank: int, size: int) -> int:
        """Return the number of micro-batches into which a machine must split a batch to stay within its memory."""
        if rank not in self.memory:
            return 1
        free = self.memory[rank] - _COPIES * self._initial.numel() * self._initial.element_size()
        return max(1, min(size, ceil(size * self._bytes_of_sample / max(free, 1.0))))

    @cached_property
    def _bytes_of_sample(self) -> float:
        """The estimated training memory of one more sample in a batch, in bytes."""
        from quorate.training.saved_activations import bytes_of_sample

        objective = self.gradient.objective
        self.gradient.adopt(self._initial)
        objective.resume_training()
        return bytes_of_sample(objective.model, self.train, self.smallest_batch, self.rand.fold("memory"))

    def divided_weights(self, sizes: Sequence[int]) -> Sequence[float] | None:
        """Return the workers' weights that make an average over `divided_batch` unbiased; None if all are equal."""
        if self._undivided is None:
            return self.weights
        return None if len(set(sizes)) == 1 else tuple(size / sum(sizes) for size in sizes)

    @property
    def any_data(self) -> bool:
        """Whether any worker may train on any sample, because the data is partitioned at random."""
        return self._undivided is not None

    @cached_property
    def _undivided(self) -> DataShards | None:
        """A single shard of all samples, if any worker may train on any sample; None if each must keep to its own."""
        replaced = any(own is not before for own, before in zip(self.shards, self.original_shards, strict=True))
        if not self._is_random or replaced:
            return None
        return DataShards(self.task.train, lambda data, size, rand: [torch.arange(len(data))], 1, self.rand)

    def try_gradient(self, rank: int, step: int, batch: int | Literal["full"]) -> int:
        """Compute a worker's gradient of a step at the initial parameters, and return its number of samples."""
        samples = self.batch(rank, step, batch)
        self.gradient(self._initial, samples._replace(is_trial=True))
        finish(self.device)
        return samples.size

    def original_batch(self, rank: int, step: int, size: int | Literal["full"]) -> Batch:
        """Return the batch that an honest worker uses, without samples that an attack has replaced."""
        if self._original is None:
            self._original = self._shares.with_shards(self.original_shards)
        return self.batch(rank, step, size)._replace(indices=self._original.indices(rank, step, size))

    def evaluate(self, parameters: Tensor) -> dict[str, float]:
        """Evaluate parameters (d,) on the test data: `test_loss`, without the l2 penalty, and the task's metrics.

        Raises:
            TaskError: if the model, the loss or a metric raises an exception.
        """
        values, problems = self.measure(parameters)
        if problems:
            raise TaskError(f"the evaluation on the test data failed: {next(iter(problems.values()))}")
        return values

    def measure(self, parameters: Tensor) -> tuple[dict[str, float], dict[str, str]]:
        """Evaluate like `evaluate`, but report failing metrics instead of raising an error.

        Returns:
            The metric values by name, and the reasons for failures by name; the key is "test data" if the model can't
            be applied to the data at all.
        """
        if not len(self.task.test):
            return {}, {"test data": "there are none"}
        try:
            with seed_others(0):  # torch's generators are seeded for each batch
                return self._measure(parameters)
        except QuorateError as error:
            return {}, {"test data": error.problem}
        except Exception as error:  # of the data set
            return {}, {"test data": f"reading them failed: {describe_exception(error)}"}

    def _measure(self, parameters: Tensor) -> tuple[dict[str, float], dict[str, str]]:
        """Compute the loss and metrics on the test data, or call the user's `evaluate` if the task has no loss."""
        if self.own_code is not None and not self.task.has_loss:
            return self.own_code.evaluate(parameters, self.task.test), {}
        self.gradient.adopt(parameters)
        pieces = outputs_on(self.gradient.objective, self.task.test.batches(self.evaluation_batch), self.device)
        measures = {LOSS: self.task.loss, **self.task.metrics}
        return measure_pieces(measures, pieces, self.task.test, exact=not self.task.rules.before_0_10)

    def validate(self, parameters: Tensor, name: str) -> float:
        """Compute one metric of parameters (d,) on the task's validation data.

        Args:
            name: the name of a metric, or `LOSS`.

        Raises:
            TaskError: if the metric can't be computed.
        """
        data = self.task.validation
        objective = self.gradient.objective
        assert data is not None
        if self.own_code is not None and not self.task.has_loss:
            return self.own_code.evaluate(parameters, data)[name]
        self.gradient.adopt(parameters)
        try:
            batches = data.batches(samples_at_once(objective, data, self.device))
            measure = {name: self.task.loss if name == LOSS else self.task.metrics[name]}
            pieces = outputs_on(objective, batches, self.device)
            values, problems = measure_pieces(measure, pieces, data, exact=not self.task.rules.before_0_10)
        except _ForwardFailed as error:
            cause = error.__cause__
            assert isinstance(cause, Exception)
            raise TaskError(f"the model failed on the validation data: {describe_exception(cause)}") from None
        except Exception as error:  # of the data set
            why = error.problem if isinstance(error, QuorateError) else describe_exception(error)
            raise TaskError(f"the evaluation on the validation data failed: {why}") from None
        if name not in values:
            raise TaskError(f"the evaluation on the validation data failed: {problems.get(name, 'there are none')}")
        return values[name]

    @cached_property
    def evaluation_batch(self) -> int:
        """The number of samples that are evaluated at once."""
        return samples_at_once(self.gradient.objective, self.task.test, self.device)

    def measure_outputs(self, outputs: Any, y: Tensor) -> tuple[dict[str, float], dict[str, str]]:
        """Compute the loss and metrics from precomputed model outputs and their targets `y`; see `measure`."""
        return measure_whole({LOSS: self.task.loss, **self.task.metrics}, outputs, y)

    def outputs(self, parameters: Tensor, x: Any) -> Tensor:
        """Return the model's outputs for inputs (n, ...) with parameters (d,), on the CPU.

        Args:
            x: a tensor, or a batch of several inputs.

        Raises:
            TaskError: if the model raises an exception.
        """
        parts = x.split(MOST_SAMPLES) if isinstance(x, Tensor) else [x]
        self.gradient.adopt(parameters)
        return torch.cat([logits(compute_output(self.gradient.objective, part, device=self.device)) for part in parts])
