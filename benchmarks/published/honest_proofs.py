"""Honest proofs of learning: whether the published verifier accepts them, and what verifying them costs.

The training has the defaults of the authors' program: a ResNet-20 with batch normalisation and He's initialisation,
randomly cropped and mirrored images of CIFAR-10, batches of 128, SGD at a rate of 0.01 with momentum and weight decay,
and a checkpoint every 100 steps. The published verifier is `quorate/proofs/jia_2021.py`.

Deviations: the training lasts 400 steps, about as long as their one epoch, but on 10,000 images. Our cosine distance
divides by both norms, and theirs by the first norm twice. The timed trainings are shorter: they have batches of 64, and
a first convolution of stride 2. `--quick` has that convolution too, one seed, and segments of 2 steps.

Source: Jia et al., "Proof-of-learning: definitions and practice", IEEE S&P 2021, and
github.com/cleverhans-lab/Proof-of-Learning.

Reading: The published verifier tests the initial weights, and repeats the segments with the largest updates: two of
each epoch's four, by each of four distances. As in the authors' program, it crops and mirrors the images differently
from the worker, so its results differ from the checkpoints. It accepts a difference up to a fixed limit.

The authors' program tests each layer's initial weights at a level of 1 %, so that some honest proofs fail by chance.
Our implementation divides that level by the number of layers.

Costs are shares of the training's own, as means of three seeds with their range. Quorate's verifier repeats 44 random
segments, however long the training is. It therefore repeats all of a training as short as this one.
"""

from __future__ import annotations

import argparse
import math
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import torch
from scipy.stats import kstest
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.proofs.forging import SIGNER, Committed, images, step, trained
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.speed_ups import format_with_range
from quorate.core.prng import Rand
from quorate.proofs.challenge import draw_challenge, required_segments
from quorate.proofs.jia_2021 import THRESHOLDS, CheckedUpdate, check, initial_weights_fit
from quorate.proofs.loop import Loop
from quorate.proofs.procedure import make_job
from quorate.proofs.state import State
from quorate.proofs.verification import verify
from quorate.tasks import Data

SEGMENTS = 4  # of an epoch
PADDING = 4  # pixels around an image before it is cropped
PUBLISHED, OURS = "published verifier", "Quorate's verifier"
DISTANCES = ("L1 distance", "L2 distance", "largest difference of a weight", "cosine distance")


class Setting(NamedTuple):
    """The size of the experiment. `every` is a segment's number of steps, and `stride` the first convolution's."""

    every: int = 100
    batch: int = 128
    stride: int = 1
    seeds: int = 3
    initialisations: int = 200


class Proof(NamedTuple):
    """The checkpoints of an honest training, with the nonce and the random stream that it has used."""

    states: list[State]
    nonce: str
    rand: Rand


class Block(nn.Module):
    """A residual block whose shortcut has no parameters: it drops pixels and adds zero channels (He's option A)."""

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        self.stride = after // before
        self.added = (after - before) // 2
        self.residual = nn.Sequential(*convolve(before, after, self.stride), nn.ReLU(), *convolve(after, after, 1))

    def forward(self, x: Tensor) -> Tensor:
        shortcut = x
        if self.added:
            shortcut = functional.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, self.added, self.added))
        return functional.relu(self.residual(x) + shortcut)


def convolve(before: int, after: int, stride: int) -> list[nn.Module]:
    return [nn.Conv2d(before, after, 3, stride, padding=1, bias=False), nn.BatchNorm2d(after)]


def build_resnet20(stride: int) -> nn.Module:
    widths = [16] * 4 + [32] * 3 + [64] * 3
    blocks = [Block(before, after) for before, after in pairwise(widths)]
    head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)]
    return nn.Sequential(*convolve(3, 16, stride), nn.ReLU(), *blocks, *head)


def list_weights(model: nn.Module) -> list[Tensor]:
    return [layer.weight for layer in model.modules() if isinstance(layer, nn.Conv2d | nn.Linear)]


def initialize(model: nn.Module) -> None:
    """Reset all layers, with He's normal distribution for the weights."""
    for layer in model.modules():
        if isinstance(layer, nn.BatchNorm2d | nn.Linear):
            layer.reset_parameters()
    for weight in list_weights(model):
        nn.init.kaiming_normal_(weight)


def step_with_augmentation(
    model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor, generator: torch.Generator | None
) -> None:
    """Crop and mirror each image at random, and take a step. Without a generator, the step's seed decides how."""
    size = x.shape[-1]
    corners = torch.randint(2 * PADDING + 1, (len(x), 2), generator=generator).tolist()
    padded = functional.pad(x, [PADDING] * 4)
    crops = [image[:, top : top + size, left : left + size] for image, (top, left) in zip(padded, corners, strict=True)]
    cropped = torch.stack(crops)
    is_mirrored = torch.rand(len(x), 1, 1, 1, generator=generator) < 0.5
    augmented = torch.where(is_mirrored, cropped.flip(-1), cropped)
    step(model, optimizer, augmented.contiguous(memory_format=torch.channels_last), y)  # faster on a CPU


def make_loop(data: Data, setting: Setting, generator: torch.Generator | None = None) -> Loop:
    """Return the agreed training; with a generator, one that augments the same samples differently."""
    model = build_resnet20(setting.stride)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, weight_decay=1e-4)
    body = partial(step_with_augmentation, generator=generator)
    steps = SEGMENTS * setting.every
    return Loop(model, optimizer, data, body, steps=steps, batch=setting.batch, initialize=initialize)


def draw_stream(data: Data, setting: Setting, seed: int) -> tuple[str, Rand]:
    """Return a seed's nonce, and the random stream that follows from it."""
    nonce = f"{seed:04x}"
    return nonce, make_job(make_loop(data, setting), nonce, setting.every).rand


def train(data: Data, setting: Setting, nonce: str, rand: Rand) -> Proof:
    return Proof(trained(make_loop(data, setting), rand, setting.every), nonce, rand)


def verify_as_published(data: Data, setting: Setting, proof: Proof) -> tuple[bool, list[CheckedUpdate]]:
    """Return whether the published verifier accepts a proof, and the updates that it has repeated."""
    own = proof.rand.fold("verifier")
    procedure = make_loop(data, setting, own.generator())

    def replay(state: State, number: int) -> State:
        first = number * setting.every
        return procedure.replay(state, first, first + setting.every, proof.rand, setting.every)

    begins_well = initial_weights_fit(proof.states[0], procedure.begin(own))
    updates = check(proof.states, replay, SEGMENTS)
    return begins_well and all(update.accepted for update in updates), updates


def verify_as_quorate(agreed: Loop, committed: Committed, nonce: str) -> int:
    """Verify a proof with the default challenge, and return the number of repeated segments."""
    segments = draw_challenge(committed.claim, required_segments(0.99, 0.1)).parts
    verdict = verify(committed.claim, committed, segments, agreed, nonce=nonce, worker=SIGNER.public)
    assert verdict.accepted, verdict
    return len(segments)


def passes_uncorrected_test(weights: Sequence[Tensor]) -> bool:
    """Return whether each layer passes the authors' Kolmogorov-Smirnov test against He's distribution."""
    for weight in weights:
        standardised = weight.detach().flatten() / math.sqrt(2 / weight[0].numel())
        if kstest(standardised.numpy(), "norm", method="asymp").pvalue < 0.01:
            return False
    return True


def record_shares(name: str, shares: Sequence[float], **place: str) -> None:
    """Record the seeds' shares in percent."""
    values = [round(100 * share, 1) for share in shares]
    figure(name, round(statistics.mean(values), 1), text=format_with_range(values, ".0f", " %"), seeds=values, **place)


def measure_acceptance(data: Data, setting: Setting) -> None:
    """Verify honest proofs as published; record the verdicts, the distances and the repeated steps."""
    proofs = (train(data, setting, *draw_stream(data, setting, seed)) for seed in range(setting.seeds))
    verdicts, updates = zip(*(verify_as_published(data, setting, proof) for proof in proofs), strict=True)
    place = {"table": "honest proofs, published verifier", "column": "measured"}
    text = f"{sum(verdicts)} of {len(verdicts)}"
    figure("proofs accepted", sum(verdicts), text=text, row="proofs accepted", proofs=len(verdicts), **place)
    segments = [update for of_proof in updates for update in of_proof]
    within = sum(update.accepted for update in segments)
    row = "repeated segments within all limits"
    figure(row, within, text=f"{within} of {len(segments)}", row=row, updates=updates, **place)
    found = zip(*(update.distances for update in segments), strict=True)
    for name, values, limit in zip(DISTANCES, found, THRESHOLDS, strict=True):
        row = f"{name}, in the worst segment"
        figure(name, max(values), text=f"{max(values):.3g}", row=row, **place)
        figure(f"{name}: limit", limit, text=f"{limit:g}", row=row, table=place["table"], column="the authors' limit")
    record_shares("steps repeated", [len(of_proof) / SEGMENTS for of_proof in updates], row="steps repeated", **place)
    procedure = make_loop(data, setting)
    passed = 0
    for number in range(setting.initialisations):
        procedure.begin(Rand(number))
        passed += passes_uncorrected_test(list_weights(procedure.model))
    row = "initialisations that pass at 1 % for each layer"
    figure(row, 100 * passed / setting.initialisations, unit="%", row=row, draws=setting.initialisations, **place)


def time_call[Result](function: Callable[..., Result], *arguments: object) -> tuple[Result, float]:
    """Return a function's result and its CPU seconds."""
    began = time.process_time()
    result = function(*arguments)
    return result, time.process_time() - began


def measure_costs(data: Data, setting: Setting) -> None:
    """Time the training and both verifiers in turn, for each seed."""
    short = setting._replace(every=1)
    train(data, short, *draw_stream(data, short, 0))  # the first steps of a process are slower
    steps: dict[str, list[float]] = {PUBLISHED: [], OURS: []}
    seconds: dict[str, list[float]] = {PUBLISHED: [], OURS: []}
    for seed in range(setting.seeds):
        proof, training = time_call(train, data, setting, *draw_stream(data, setting, seed))
        (_, updates), taken = time_call(verify_as_published, data, setting, proof)
        steps[PUBLISHED].append(len(updates) / SEGMENTS)
        seconds[PUBLISHED].append(taken / training)
        committed = Committed.to(proof.states, make_loop(data, setting), setting.every, proof.nonce)
        repeated, taken = time_call(verify_as_quorate, make_loop(data, setting), committed, proof.nonce)
        steps[OURS].append(repeated / SEGMENTS)
        seconds[OURS].append(taken / training)
    for verifier in (PUBLISHED, OURS):
        for column, shares in (("steps repeated", steps), ("CPU time", seconds)):
            record_shares(f"{verifier}: {column}", shares[verifier], table="cost", row=verifier, column=column)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--only", nargs="*", choices=["acceptance", "time"], default=["acceptance", "time"])
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if options.data is None or not (options.data / "cifar10").is_dir():
        skip("no folder with cifar10/: name it by QUORATE_DATA or --data")
    torch.set_num_threads(1)
    data = images(options.data)
    setting = Setting(every=2, stride=2, seeds=1, initialisations=5) if options.quick else Setting()
    if "acceptance" in options.only:
        measure_acceptance(data, setting)
    if "time" in options.only:
        measure_costs(data, setting._replace(batch=64, stride=2))


if __name__ == "__main__":
    run(main)
