"""Attacks on split learning by an honest-but-curious server, a malicious server, and a network eavesdropper.

The training length of decoders and surrogates is derived from FLOP counts, so that results don't depend on the machine.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from quorate.analyses.privacy_audit.cost import PER_SECOND, flops_per_sample, steps_within
from quorate.analyses.privacy_audit.parties import RunViews
from quorate.analyses.privacy_audit.split_views import SplitRun
from quorate.core.errors import QuorateError
from quorate.privacy.leakage import Finding
from quorate.privacy.leakage.activation_inversion import train_decoder
from quorate.privacy.leakage.feature_hijacking import Hijacker, tune_hijacker
from quorate.privacy.leakage.prior import Prior
from quorate.privacy.leakage.split_learning import CutView, run_inversion_attacks, run_label_attacks, score_hijacking
from quorate.privacy.leakage.surrogate_layers import train_surrogate
from quorate.tasks import Data
from quorate.tasks.partitions.iid import iid
from quorate.training.gradient import Batch
from quorate.training.training import Training

_PUBLIC = 2_000  # samples that the server has
_EPOCHS = 40  # of a decoder
_SURROGATE = 1_500  # steps
_SEARCH = 300  # steps
_SECONDS = 5.0  # for each decoder, surrogate and search, as estimated
_HIJACKED, _REHEARSED = 600, 100  # steps, of the attack and of each rehearsal


def attack_activations(played: RunViews, progress: Callable[[float], None]) -> list[Finding]:
    """Reconstruct inputs and labels from the cut layer's messages in the first batch and in the last batches.

    The server knows the clients' layers for the first batch, but not for the last ones. A network eavesdropper sees
    these layers if several clients fetch them from rank 0.
    """
    run = played.split
    if run is None:
        return []
    x, y = _public_samples(played)
    prior, true = Prior.from_samples(x, y), played.training.task.train
    _, batches, _ = run.play(1, lambda step: True)
    view, indices = batches.whole
    found = _invert_activations(
        run, run.split(played.training.initial())[0], view, true.x[indices], prior, "first batch", "server"
    )
    found += run_label_attacks(
        view, true.y[indices], "first batch", _count_classes(played), partial(_output_gradients, run), y
    )
    progress(0.3)
    view, indices = run.last_batches(played.parameters)
    surrogate = _fit_surrogate(run, played.parameters, view.activations, x, y)
    progress(0.6)
    found += _invert_activations(run, surrogate, view, true.x[indices], prior, "last batches", "server")
    found += run_label_attacks(
        view, true.y[indices], "last batches", _count_classes(played), partial(_output_gradients, run), y
    )
    progress(0.8)
    known = run.split(played.parameters)[0] if run.clients > 1 else surrogate
    return found + _invert_activations(run, known, view, true.x[indices], prior, "last batches", "network")


def attack_by_hijacking(played: RunViews, progress: Callable[[float], None]) -> list[Finding]:
    """Run a feature-space hijacking attack.

    A malicious server steers the clients' layers to its encoder, and then decodes the inputs.
    """
    run = played.split
    if run is None:
        return []
    (x, y), (initial, *_) = _public_samples(played), run.split(played.training.initial())
    with torch.no_grad():
        target, huge = (run.parts[0].differentiable_outputs(initial, factor * x) for factor in (1, 1e3))
    parallel = run.clients if run.is_parallel else 1
    each = run.batch * (flops_per_sample(played.training) + 2 * target[0].numel() * min(len(target), 512)) / PER_SECOND
    affordable = int(3 * _SECONDS / (parallel * (each + 3e-3)))
    steps, rehearsals = min(played.of, _HIJACKED, max(20, affordable)), itertools.count(1)
    rehearsed_steps = min(steps, _REHEARSED, max(20, affordable // 12))

    def rehearsal_error(hijacker: Hijacker) -> float:
        """Rehearse the attack with this hijacker on public data, and return the relative error of the activations."""
        progress(min(0.5, 0.04 * next(rehearsals)))
        return _rehearse(run, hijacker, x, y, rehearsed_steps)

    hijacker = tune_hijacker(target, float(huge.abs().max()) < 10 * float(target.abs().max()), rehearsal_error)
    decode = _fit_decoder(run, initial, x)
    batches = _hijack(run, hijacker, steps, 256, lambda share: progress(0.5 + 0.5 * share))
    if batches is None:
        return []
    view, indices = batches
    true = played.training.task.train.x[indices]
    return score_hijacking(decode, view, true, Prior.from_samples(x, y), hijacker.factor(steps))


def _hijack(
    run: SplitRun, hijacker: Hijacker, steps: int, samples: int, progress: Callable[[float], None]
) -> tuple[CutView, Tensor] | None:
    """Train with a malicious server; return the last batches and their sample indices, or None if clients diverge.

    Args:
        samples: minimum number of samples to return.
    """
    parallel = run.clients if run.is_parallel else 1
    last = math.ceil(samples / (run.batch * parallel))

    def forge_gradient(activations: Tensor, number: int) -> Tensor:
        """Return the hijacker's forged gradient for the activations of batch `number`, and report progress."""
        progress(number / (parallel * steps))
        return hijacker.derivative(activations, number // parallel)

    try:
        _, batches, _ = run.play(steps, lambda step: step >= steps - last, forge=forge_gradient)
    except QuorateError:  # the clients' loss is no longer finite
        return None
    return batches.whole


def _rehearse(run: SplitRun, hijacker: Hijacker, x: Tensor, y: Tensor, steps: int) -> float:
    """Rehearse hijacking on clients that hold the public samples (m, ...); return the activations' relative error."""
    times = math.ceil(run.clients * run.batch / len(x))  # so that batches are as large as the real ones
    data = Data(x.repeat(times, *[1] * (x.dim() - 1)), y.repeat(times, *[1] * (y.dim() - 1)))
    own = Training(replace(run.training.task, train=data), iid, run.clients, run.training.rand)
    batches = _hijack(SplitRun(run.recipe, own, steps), hijacker, steps, 8 * run.batch, lambda share: None)
    if batches is None:
        return math.inf
    view, indices = batches
    expected = hijacker.target[indices % len(x)]
    return float((view.activations / hijacker.factor(steps) - expected).norm() / expected.norm())


def _public_samples(played: RunViews) -> tuple[Tensor, Tensor]:
    """Return the inputs and targets that the server is assumed to have: a subset of the test data."""
    test = played.training.task.test
    rows = torch.arange(0, len(test), max(1, -(-len(test) // _PUBLIC)))
    return test.x[rows], test.y[rows]


def _count_classes(played: RunViews) -> int:
    """Return the number of classes; 0 if the targets are not class labels."""
    y = torch.cat([played.training.task.train.y, played.training.task.test.y])
    return 0 if y.is_floating_point() or y.dim() > 1 or int(y.min()) < 0 else int(y.max()) + 1


def _invert_activations(
    run: SplitRun, parameters: Tensor, view: CutView, true: Tensor, prior: Prior, when: str, party: str
) -> list[Finding]:
    """Reconstruct inputs from activations, assuming that the clients' layers have these parameters (k,)."""
    first, x = run.parts[0], prior.x
    layers = partial(first.differentiable_outputs, parameters)
    decode = _fit_decoder(run, parameters, x)
    few = x[:32].clone().requires_grad_()
    steps = steps_within(_SECONDS, lambda: torch.autograd.grad(layers(few).sum(), few), _SEARCH)
    return run_inversion_attacks(view, layers, decode, true, prior, when, steps, party)


def _fit_decoder(run: SplitRun, parameters: Tensor, x: Tensor) -> Callable[[Tensor], Tensor]:
    """Train a decoder from activations to inputs on public samples (m, ...), for layers with these parameters (k,)."""
    with torch.no_grad():
        activations = run.as_sent(
            torch.cat([run.parts[0].differentiable_outputs(parameters, part) for part in x.split(256)])
        )
    rand = run.training.rand.fold("audit", "decoder")
    most, fewest = _EPOCHS * -(-len(x) // 64), 2 * -(-len(x) // 64)
    steps = steps_within(_SECONDS, lambda: train_decoder(activations[:64], x[:64], rand, epochs=1), most, fewest)
    return train_decoder(activations, x, rand, epochs=max(1, steps * 64 // len(x)))


def _fit_surrogate(run: SplitRun, final: Tensor, activations: Tensor, x: Tensor, y: Tensor) -> Tensor:
    """Train the server's surrogate of the clients' layers on public samples, and return its parameters (k,)."""
    first, middle, *ends = run.parts
    (start, *_), (_, own, *_) = run.split(run.training.initial()), run.split(final)

    def loss(given: Tensor, targets: Tensor) -> Tensor:
        """Return the task's loss after passing the activations `given` through the server's layers."""
        return run.training.task.loss(middle.differentiable_outputs(own, given), targets)

    def train(steps: int) -> Tensor:
        """Train the surrogate of the clients' first layers for `steps` steps, and return its parameters."""
        rand = run.training.rand.fold("audit", "surrogate")
        whole = None if ends else loss
        return train_surrogate(first.differentiable_outputs, start, (x, y), activations, rand, loss=whole, steps=steps)

    return train(steps_within(_SECONDS, lambda: train(1), _SURROGATE))


def _output_gradients(run: SplitRun, outputs: Tensor, y: Tensor) -> Tensor:
    """Return the loss gradient w.r.t. the server's outputs for labels `y`, using the clients' initial last layers."""
    last = run.parts[-1]
    known = run.split(run.training.initial())[-1]
    batch = Batch(torch.arange(len(y)), len(y), ("audit", 0, 0), run.training.rand)
    return last.loss_and_gradient(known, outputs, y, batch)[2]


PARTS: dict[str, Callable[[RunViews, Callable[[float], None]], Sequence[Finding]]] = {
    "activations": attack_activations,
    "hijacking": attack_by_hijacking,
}
"""The attacks on split learning, by name."""
