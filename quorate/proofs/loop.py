"""Proofs of plain PyTorch training loops.

```python
with quorate.proofs.record(model, optimizer, data, steps=1_000, batch=64, out="proof") as recording:
    for x, y in recording:
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()
```

The recording draws the model's new weights and the samples of each step, and sets torch's random state, all from a
seed that the worker can't choose. The verifier runs the body of the loop again, as a function; see `Loop`.
"""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor, nn

from quorate.core.digests import digest_of_json, tensor_digest
from quorate.core.errors import DataError, QuorateWarning
from quorate.core.global_generators import preserve_rng_state, seed_temporarily, set_seed
from quorate.core.keys import Signer
from quorate.core.prng import Rand
from quorate.core.release_rules import began_before
from quorate.core.shared_models import is_shared
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.proofs.claim import Job, read_document
from quorate.proofs.determinism import current_determinism
from quorate.proofs.initial_weights import KeptWeights, reset_layers
from quorate.proofs.procedure import make_job
from quorate.proofs.recorder import UNFINISHED, Recording, UnfinishedProof, sign_proof
from quorate.proofs.state import REST, WEIGHTS, State
from quorate.tasks import Data
from quorate.tasks.data import to_device
from quorate.tasks.data.rows import collate_samples
from quorate.tasks.data.samples import Samples, convert_to_data, inputs_and_targets
from quorate.tasks.partitions.iid import iid
from quorate.training.data_shards import DataShards
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant

_BUFFERS = f"{REST}buffers/"
_KEPT = "kept_weights"
_Initialize = Callable[[nn.Module], None] | Literal["trainable", "keep"] | None
Step = Callable[[nn.Module, torch.optim.Optimizer, Any, Any], object]


def reset_weights(model: nn.Module) -> None:
    """Draw all weights, also frozen ones, from torch's random state, with each layer's default initialisation.

    Raises:
        DataError: if a layer has parameters of its own but no method `reset_parameters`.
    """
    reset_layers(model.named_modules(), set(model.parameters()))


class Loop:
    """A plain training loop as a `Procedure`, which can be replayed.

    Args:
        model: the model; its parameters and buffers are overwritten.
        optimizer: the model's optimizer; its settings are part of the job, and its state is overwritten.
        data: the training samples: `Data`, a pair of tensors, a map-style data set, or a DataLoader, whose order and
            batch size are not used.
        step: the body of the loop: (model, optimizer, x, y); may depend on nothing else but torch's random state.
            Several inputs arrive as a tuple or dict `x`, so a batch of transformers needs `model(**x, labels=y)`. A
            batch without targets arrives whole as `x`, and `y` is None.
        steps: number of steps.
        batch: samples per step.
        learning_rate: schedule of the optimizer's learning rates; torch's schedulers are not supported.
        initialize: "keep" starts from the model's weights. "trainable" keeps frozen parameters, and draws those that
            the optimizer trains; so does None, which `record` refuses. A function draws or loads the weights itself,
            from torch's random state. The verifier's model must have the same kept weights.
        settings: further settings to agree on, as JSON values by name, e.g. {"loss": "cross_entropy"}.

    Raises:
        DataError: if `data` or `initialize` has none of these forms.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        data: Any,
        step: Step,
        *,
        steps: int,
        batch: int,
        learning_rate: LearningRate = constant,
        initialize: _Initialize = None,
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        """Wrap a model, optimizer, data and step function as a training procedure that can be replayed."""
        if not callable(initialize) and initialize not in (None, "trainable", "keep"):
            raise DataError(f"`initialize` is {initialize!r}", 'pass "keep", "trainable" or a function of the model')
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", QuorateWarning)  # of unused samplers, which `record` reports
            self.data = _convert_data(data)
        self.model, self.optimizer, self.steps = model, optimizer, steps
        self._trained = {each for each in _parameters(optimizer) if each.requires_grad}
        self._step, self._batch, self._learning_rate = step, batch, learning_rate
        self._initialize, self._settings = initialize, dict(settings or {})
        self._rates = [float(group["lr"]) for group in optimizer.param_groups]
        self._shards: tuple[Rand, DataShards] | None = None

    @cached_property
    def _kept(self) -> KeptWeights | None:
        """The weights that are not drawn, copied when first needed; None if there are none."""
        if self._initialize == "keep":
            return KeptWeights(self.model, set())
        if callable(self._initialize) or self._trained.issuperset(self.model.parameters()):
            return None
        return KeptWeights(self.model, self._trained)

    def _for_release(self, version: str, job: Job) -> Loop:
        """Return this loop, or for a proof of version 0.6 or earlier, one that also draws frozen weights."""
        is_earlier = not version or began_before({"quorate": version}, 7)
        if not is_earlier or self._initialize is not None or self._kept is None or _KEPT in job.declared:
            return self
        issue_warning(
            DataLimit(
                "this proof is of version 0.6 or earlier, which replaced frozen weights by random ones. To accept only"
                ' proofs that keep them, pass initialize="trainable"'
            ),
            stacklevel=2,
        )
        earlier = copy(self)
        earlier._kept = None
        return earlier

    @property
    def declared(self) -> Mapping[str, Any]:
        """The settings that a proof declares: model, optimizer, batch size and learning-rate schedule."""
        groups = [
            {name: value.tolist() if isinstance(value, Tensor) else value for name, value in group.items()}
            | {"params": len(group["params"]), "lr": rate}
            for group, rate in zip(self.optimizer.param_groups, self._rates, strict=True)
        ]
        model, factors = str(self.model), [float(self._learning_rate(step, 1)) for step in range(self.steps)]
        kept = {} if self._kept is None else {_KEPT: self._kept.digest.hex()}
        return {
            **kept,
            "model": model if len(model) < 4_000 else hashlib.sha256(model.encode()).hexdigest(),
            "parameters": sum(each.numel() for each in self.model.parameters()),
            "optimizer": type(self.optimizer).__name__,
            "groups": groups,
            "batch": self._batch,
            "learning_rate": {"first": factors[0], "last": factors[-1], "all": digest_of_json(factors).hex()},
            "settings": self._settings,
        }

    @property
    def device(self) -> torch.device:
        return next(self.model.parameters()).device

    def begin(self, rand: Rand) -> State:
        """Initialise the model and reset the optimizer from the random stream, and return that initial state."""
        with seed_temporarily(rand.fold("model").seed, self.device):
            if self._kept is not None:
                self._kept.initialize()
            elif callable(self._initialize):
                self._initialize(self.model)
            else:
                reset_weights(self.model)
        self.optimizer.state.clear()
        self.model.zero_grad()
        return self.state()

    def state(self) -> dict[str, Tensor]:
        """Return a copy of the current state of model and optimizer.

        Raises:
            DataError: if the optimizer has state that is not a tensor.
        """
        buffers = {name for name, _ in self.model.named_buffers(remove_duplicate=False)}
        state = {
            f"{_BUFFERS if name in buffers else WEIGHTS}{name}": each for name, each in self.model.state_dict().items()
        }
        for number, parameter in enumerate(_parameters(self.optimizer)):
            for key, value in self.optimizer.state.get(parameter, {}).items():
                if isinstance(value, Tensor):
                    state[f"{REST}{number}/{key}"] = value
                elif value is not None:
                    raise DataError(
                        f"{type(self.optimizer).__name__} has state `{key}` that is not a tensor", "use SGD or Adam"
                    )
        return {name: each.detach().cpu().clone(memory_format=torch.contiguous_format) for name, each in state.items()}

    def load(self, state: State) -> None:
        """Set model and optimizer to a copy of a state."""
        _ = self._kept  # copy them before they are overwritten
        self.model.load_state_dict(self.model_at(state))
        self.model.zero_grad()
        self.optimizer.state.clear()
        for number, parameter in enumerate(_parameters(self.optimizer)):
            prefix = f"{REST}{number}/"
            saved = {name[len(prefix) :]: each for name, each in state.items() if name.startswith(prefix)}
            if saved:
                self.optimizer.state[parameter] = {
                    key: _copy_optimizer_tensor(key, each, parameter) for key, each in saved.items()
                }

    def replay(self, state: State, first: int, last: int, rand: Rand, every: int) -> State:
        """Load `state`, train from step `first` to step `last`, and return the resulting state."""
        self.load(state)
        for x, y in self.batches(first, last, rand):
            self._step(self.model, self.optimizer, x, y)
        return self.state()

    def model_at(self, state: State, rand: Rand | None = None) -> State:
        """Return the tensors of the trained model, for `load_state_dict`."""
        return {
            name.removeprefix(WEIGHTS).removeprefix(_BUFFERS): each
            for name, each in state.items()
            if name.startswith((WEIGHTS, _BUFFERS))
        }

    def batches(self, first: int, last: int, rand: Rand) -> Iterator[tuple[Any, Any]]:
        """Yield the samples and targets of each step, and set its learning rate and random state."""
        for step in range(first, last):
            x, y = self.data.take(self._indices(step, rand), rand, ("step", step))
            for group, rate in zip(self.optimizer.param_groups, self._rates, strict=True):
                group["lr"] = rate * self._learning_rate(step, 1)
            set_seed(rand.fold("step", step).seed, self.device)
            yield to_device(x, self.device), to_device(y, self.device)

    def drawn(self, first: int, last: int, rand: Rand) -> bytes:
        """Return a digest of the random seeds and sample indices of steps `first` to `last - 1`."""
        hashed = hashlib.sha256()
        for step in range(first, last):
            hashed.update(rand.fold("step", step).seed.to_bytes(8, "little") + tensor_digest(self._indices(step, rand)))
        return hashed.digest()

    def _indices(self, step: int, rand: Rand) -> Tensor:
        """Return the indices of the samples in a step's batch."""
        if self._shards is None or self._shards[0] != rand:
            self._shards = rand, DataShards(self.data, iid, 1, rand)
        return self._shards[1].indices(0, step, self._batch)


class LoopRecording:
    """An iterable over the batches of a recorded loop, which adds a checkpoint every few steps; see `record`."""

    def __init__(self, loop: Loop, recording: Recording, rand: Rand) -> None:
        """Load the recording's last checkpoint into the loop, or initialise the loop and record checkpoint 0."""
        self._loop, self._recording, self._rand = loop, recording, rand
        checkpoint = recording.last()
        if checkpoint is None:
            self.step = 0
            recording.add(loop.begin(rand), self._next_segment_digest())
        else:
            self.step, state = checkpoint
            loop.load(state)

    @property
    def job(self) -> Job:
        """The job of the proof."""
        return self._recording.job

    def _next_segment_digest(self) -> bytes:
        """Return the digest of the random choices from the current step to the next checkpoint."""
        return self._loop.drawn(self.step, min(self.step + self.job.every, self.job.steps), self._rand)

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        """Yield the samples and targets of each remaining step; a step ends when the next one is requested."""
        for batch in self._loop.batches(self.step, self.job.steps, self._rand):
            _require_own_steps(self._loop.model)
            yield batch
            self.step += 1
            if self.step % self.job.every == 0 or self.step == self.job.steps:
                self._recording.add(self._loop.state(), self._next_segment_digest())


@contextmanager
def record(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    data: Any,
    *,
    steps: int,
    batch: int,
    out: Path | str,
    signer: Signer,
    nonce: str = "",
    every: int = 32,
    learning_rate: LearningRate = constant,
    initialize: _Initialize = None,
    settings: Mapping[str, Any] | None = None,
    disk_limit: int | None = None,
    compress: bool = False,
) -> Iterator[LoopRecording]:
    """Record a proof of a training loop, which must iterate over the recording to its end.

    If the loop is interrupted, the same call resumes it from the last checkpoint. Torch's random state is set at every
    step, and restored at the end.

    Args:
        model, optimizer, data, steps, batch, learning_rate, initialize, settings: see `Loop`.
        out: the folder of the proof.
        signer: the worker's key, see `quorate.proofs.keys`.
        nonce: the number that the verifier has drawn for this training.
        every: steps between two checkpoints.
        disk_limit: bytes that the checkpoints may take; None: no limit.
        compress: store most checkpoints as differences from others, which saves a fifth.

    Raises:
        DataError: if `initialize` is missing, the folder has another proof, a checkpoint can't be written, or the loop
            ends early.
    """
    _require_own_steps(model)
    loop = Loop(
        model,
        optimizer,
        convert_to_data(data, "train"),
        _unused_step,
        steps=steps,
        batch=batch,
        learning_rate=learning_rate,
        initialize=initialize,
        settings=settings,
    )
    if (Path(out) / UNFINISHED).exists():
        begun = read_document(Path(out) / UNFINISHED, UnfinishedProof)
        loop = loop._for_release(begun.quorate, begun.job)
    elif initialize is None:  # nothing tells pretrained weights from new ones
        raise DataError(
            "`initialize` is missing: a proof must know whether to keep the model's weights, or to draw them anew",
            'for pretrained weights, pass initialize="keep" here and to the verifier\'s `Loop`; otherwise pass'
            ' initialize="trainable"',
        )
    recording = Recording(
        Path(out), make_job(loop, nonce, every), current_determinism(loop.device), disk_limit, compress
    )
    with preserve_rng_state(loop.device):
        try:
            loop_recording = LoopRecording(loop, recording, recording.job.rand)
            yield loop_recording
        except BaseException:
            recording.close()
            raise
    if loop_recording.step < steps:
        recording.close()
        raise DataError(
            f"the loop has ended after {loop_recording.step} of {steps} steps, so there is no proof",
            "iterate over the recording to its end; the same call resumes from the last checkpoint",
        )
    recording.close()
    sign_proof(recording.folder, signer)


def _require_own_steps(model: nn.Module) -> None:
    if is_shared(model):
        raise DataError(
            "within `quorate.distributed`, other workers' steps change the model, so no verifier could replay this"
            " proof",
            "have an auditor check the workers: pass `audits`, `auditor` and `audited` with `federation=`",
        )


def _convert_data(given: Any) -> Data:
    """Convert a loop's data as a task's, but allow batches without targets."""
    data = convert_to_data(given, "train")
    if isinstance(data, Samples):
        collate = data.collate if data.takes_lists else partial(collate_samples, data.collate)
        return Samples(data.dataset, partial(_split_batch, collate), None, 0, data.sampling_weights, data.takes_lists)
    if data.in_memory and type(data) is not Data:  # stored proofs have used compact or padded texts as they are
        return Data(data.x, data.y, None, data.sampling_weights)
    return data


def _split_batch(collate: Callable[[Any], Any], samples: Any) -> tuple[Any, Any]:
    """Collate samples into inputs and targets; the targets are None if the batch has none."""
    batch = collate(samples)
    try:
        return inputs_and_targets(batch, "data")
    except DataError:
        return batch, None


def _unused_step(*_: Any) -> None:
    """Raise: a placeholder for the step function, which is never called while the user's loop is recorded."""
    raise AssertionError("a recorded loop computes its steps itself")


def _parameters(optimizer: torch.optim.Optimizer) -> Iterator[Tensor]:
    """Yield the parameters of all of an optimizer's parameter groups."""
    for group in optimizer.param_groups:
        yield from group["params"]


def _copy_optimizer_tensor(key: str, value: Tensor, parameter: Tensor) -> Tensor:
    """Copy a saved optimizer state tensor to the parameter's device; step counters stay on the CPU."""
    if key == "step":
        return value.clone()
    like = parameter if value.shape == parameter.shape else value
    return torch.empty_like(like, dtype=value.dtype, device=parameter.device).copy_(value)
