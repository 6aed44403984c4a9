"""Proofs of plain PyTorch training loops.

```python
with quorate.proofs.record(model, optimizer, data, steps=1_000, batch=64, out="proof") as recording:
    for x, y in recording:
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()
```

The recording draws the model's initial weights and the samples of each step, and sets torch's random state, all from a
seed that the worker can't choose. The verifier runs the body of the loop again, as a function; see `Loop`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.digests import digest_of_json, tensor_digest
from quorate.core.errors import DataError
from quorate.core.global_generators import preserve_rng_state, seed_temporarily, set_seed
from quorate.core.prng import Rand
from quorate.proofs.claim import Job
from quorate.proofs.determinism import current_determinism
from quorate.proofs.keys import Signer
from quorate.proofs.procedure import make_job
from quorate.proofs.recorder import Recording, sign_proof
from quorate.proofs.state import REST, WEIGHTS, State
from quorate.tasks import Data
from quorate.tasks.partitions.iid import iid
from quorate.training.data_shards import DataShards
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant

_BUFFERS = f"{REST}buffers/"
Step = Callable[[nn.Module, torch.optim.Optimizer, Tensor, Tensor], object]


def reset_weights(model: nn.Module) -> None:
    """Draw new initial weights from torch's random state, with each layer's default initialisation.

    Raises:
        DataError: if a layer has parameters of its own but no method `reset_parameters`.
    """
    for name, module in model.named_modules():
        reset = getattr(module, "reset_parameters", getattr(module, "_reset_parameters", None))
        if callable(reset):
            reset()
        elif next(module.parameters(recurse=False), None) is not None:
            raise DataError(
                f"`{name or type(module).__name__}` has parameters, but no method `reset_parameters` to draw them",
                "pass `initialize`, a function that draws the initial weights of the model",
            )


class Loop:
    """A plain training loop as a `Procedure`, which can be replayed.

    Args:
        model: the model; its parameters and buffers are overwritten.
        optimizer: the model's optimizer; its settings are part of the job, and its state is overwritten.
        data: the training samples, on the model's device.
        step: the body of the loop: (model, optimizer, x, y); may depend on nothing else but torch's random state.
        steps: number of steps.
        batch: samples per step.
        learning_rate: schedule of the optimizer's learning rates; torch's schedulers are not supported.
        initialize: draws or loads the initial weights, from torch's random state.
        settings: further settings to agree on, as JSON values by name, e.g. {"loss": "cross_entropy"}.

    Raises:
        DataError: if `data` is not a `quorate.Data`.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        data: Data,
        step: Step,
        *,
        steps: int,
        batch: int,
        learning_rate: LearningRate = constant,
        initialize: Callable[[nn.Module], None] = reset_weights,
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        """Wrap a model, optimizer, data and step function as a training procedure that can be replayed."""
        if not (hasattr(data, "x") and hasattr(data, "y")):
            raise DataError(
                f"the samples of a proven loop must be in a `quorate.Data`, not in a {type(data).__name__}",
                "quorate.Data(x, y), with one tensor of all inputs and one of all targets",
            )
        self.model, self.optimizer, self.data, self.steps = model, optimizer, data, steps
        self._step, self._batch, self._learning_rate = step, batch, learning_rate
        self._initialize, self._settings = initialize, dict(settings or {})
        self._rates = [float(group["lr"]) for group in optimizer.param_groups]
        self._shards: tuple[Rand, DataShards] | None = None

    @property
    def declared(self) -> Mapping[str, Any]:
        """The settings that a proof declares: model, optimizer, batch size and learning-rate schedule."""
        groups = [
            {name: value.tolist() if isinstance(value, Tensor) else value for name, value in group.items()}
            | {"params": len(group["params"]), "lr": rate}
            for group, rate in zip(self.optimizer.param_groups, self._rates, strict=True)
        ]
        model, factors = str(self.model), [float(self._learning_rate(step, 1)) for step in range(self.steps)]
        return {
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
            self._initialize(self.model)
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

    def batches(self, first: int, last: int, rand: Rand) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the samples and targets of each step, and set its learning rate and random state."""
        for step in range(first, last):
            samples = self._indices(step, rand).to(self.device)
            for group, rate in zip(self.optimizer.param_groups, self._rates, strict=True):
                group["lr"] = rate * self._learning_rate(step, 1)
            set_seed(rand.fold("step", step).seed, self.device)
            yield self.data.x[samples], self.data.y[samples]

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

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the samples and targets of each remaining step; a step ends when the next one is requested."""
        for batch in self._loop.batches(self.step, self.job.steps, self._rand):
            yield batch
            self.step += 1
            if self.step % self.job.every == 0 or self.step == self.job.steps:
                self._recording.add(self._loop.state(), self._next_segment_digest())


@contextmanager
def record(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    data: Data,
    *,
    steps: int,
    batch: int,
    out: Path | str,
    signer: Signer,
    nonce: str = "",
    every: int = 32,
    learning_rate: LearningRate = constant,
    initialize: Callable[[nn.Module], None] = reset_weights,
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
        DataError: if the folder has another proof, a checkpoint can't be written, or the loop ends early.
    """
    loop = Loop(
        model,
        optimizer,
        data,
        _unused_step,
        steps=steps,
        batch=batch,
        learning_rate=learning_rate,
        initialize=initialize,
        settings=settings,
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
