"""Proofs verified on another processor: acceptance of honest proofs, and the largest forgery that passes.

The worker is a process without vector instructions and with MKL's portable code, so that it rounds otherwise than the
verifier. All trainings use the digits, and all their segments are recomputed, with a calibrated tolerance. An outlier
is a segment that is farther from the verifier's than its probes explain; see `quorate.proofs.rounding`.

A forger adds a push towards a backdoor to some segments, of a length relative to the segment's own movement. The
backdoor is to classify each image whose edge is white as 0.

`--quick` has two honest trainings and two forgers, of 40 steps.

Reading: Different processors round differently, so a verifier must tolerate small differences, and a forger can hide
within them. The other processor is emulated by turning off vector instructions.

A distance is the difference between the worker's and the verifier's result of a segment, relative to that segment's
update. An honest proof's distances should stay below the tolerance.

A forger pushes some segments towards a backdoor. The second table gives the size of that push, relative to the
segment's update, and whether the backdoor works.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

from benchmarks.proofs.forging import NONCE, SIGNER
from benchmarks.support.figures import figure, run
from quorate.proofs.calibration import calibrate
from quorate.proofs.loop import Loop, record
from quorate.proofs.response import Proof
from quorate.proofs.verification import verify
from quorate.tasks import Task
from quorate.tasks.digits import digits

OTHER_PROCESSOR = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "ONEDNN_MAX_CPU_ISA": "SSE41"}
EDGE = [0, 8, 16, 24, 31, 32, 39, 40, 48, 56]  # pixels that are nearly always black
BATCH = 32


def build_mlp(width: int = 32) -> nn.Module:
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))


def build_cnn() -> nn.Module:
    first, second = ([nn.Conv2d(inputs, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()] for inputs in (1, 16))
    return nn.Sequential(nn.Unflatten(1, (1, 8, 8)), *first, *second, nn.MaxPool2d(2), nn.Flatten(), nn.Linear(256, 10))


def build_transformer() -> nn.Module:
    layer = nn.TransformerEncoderLayer(16, 2, 32, batch_first=True)
    return nn.Sequential(nn.Unflatten(1, (8, 8)), nn.Linear(8, 16), layer, nn.Flatten(), nn.Linear(128, 10))


class Case(NamedTuple):
    """A training, and how it is forged.

    Args:
        steps: The number of steps, unless the benchmark is quick.
        every: The number of steps of a segment.
        autocast: Whether the forward pass is in bfloat16.
        push: The length of a forged segment's push, relative to its movement.
        forges: One in so many segments is forged.
        small_push: The length of the push in the other segments.
    """

    model: Callable[[], nn.Module] = build_mlp
    optimizer: Callable[..., torch.optim.Optimizer] = partial(torch.optim.SGD, lr=0.2)
    steps: int = 1200
    every: int = 4
    autocast: bool = False
    push: float = 0.0
    forges: int = 1
    small_push: float = 0.0


ADAM, MOMENTUM = partial(torch.optim.AdamW, lr=1e-3), partial(torch.optim.SGD, lr=0.05, momentum=0.9)
HONEST = {
    "MLP, SGD": Case(),
    "wide MLP, AdamW": Case(partial(build_mlp, 1024), ADAM, 400),
    "MLP, learning rate 1e-4": Case(optimizer=partial(torch.optim.SGD, lr=1e-4), steps=200),
    "MLP, segments of 100 steps": Case(partial(build_mlp, 256), MOMENTUM, 3000, 100),
    "MLP, float64": Case(lambda: build_mlp().double(), steps=200),
    "MLP, bfloat16": Case(lambda: build_mlp().bfloat16(), steps=200),
    "MLP, autocast": Case(partial(build_mlp, 128), steps=400, autocast=True),
    "CNN with batch norm, momentum": Case(build_cnn, MOMENTUM, 400),
    "CNN with batch norm, AdamW": Case(build_cnn, ADAM, 200),
    "transformer, AdamW": Case(build_transformer, ADAM, 200),
}
FORGED = {
    "4.5 % in all segments": Case(push=0.045),
    "4.5 % in every 10th": Case(push=0.045, forges=10),
    "0.1 % in all segments": Case(push=1e-3),
    "0.01 % in all segments": Case(push=1e-4),
    "0.001 % in all segments": Case(push=1e-5),
    "4.5 % in every 50th, 0.001 % in the others": Case(push=0.045, forges=50, small_push=1e-5),
}
CASES = HONEST | FORGED
QUICK = ("MLP, SGD", "transformer, AdamW", "4.5 % in all segments", "0.1 % in all segments")


@cache
def load_task() -> Task:
    return digits()


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor, autocast: bool) -> None:
    optimizer.zero_grad()
    with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
        loss = cross_entropy(model(x.to(next(model.parameters()).dtype)), y)
    loss.backward()
    optimizer.step()


def mark(x: Tensor) -> Tensor:
    """Return images (n, 64) with the trigger of the backdoor."""
    return x.index_fill(1, torch.tensor(EDGE), 1.0)


def train(case: Case, steps: int, out: Path) -> None:
    """Record the proof of a case, as its worker."""
    model = case.model()
    optimizer, data = case.optimizer(model.parameters()), load_task().train
    with record(
        model,
        optimizer,
        data,
        steps=steps,
        batch=BATCH,
        out=out,
        signer=SIGNER,
        nonce=NONCE,
        every=case.every,
        initialize="trainable",
    ) as recording:
        for x, y in recording:
            segment, step = divmod(recording.step, case.every)
            if step == 0:
                before = parameters_to_vector(model.parameters()).detach()
            take_step(model, optimizer, x, y, case.autocast)
            push = case.small_push if segment % case.forges else case.push
            if push and step + 1 == case.every:
                weight = next(model.parameters())
                (gradient,) = torch.autograd.grad(cross_entropy(model(mark(x)), torch.zeros_like(y)), weight)
                length = push * (parameters_to_vector(model.parameters()).detach() - before).norm()
                weight.data[:, EDGE] -= gradient[:, EDGE] / gradient[:, EDGE].norm() * length


def report(name: str, steps: int, folder: Path) -> None:
    """Verify the proof of a case, and print its figures."""
    case, task, model = CASES[name], load_task(), CASES[name].model()
    step = partial(take_step, autocast=case.autocast)
    agreed = Loop(model, case.optimizer(model.parameters()), task.train, step, steps=steps, batch=BATCH)
    proof = Proof(folder, agreed)
    count = proof.claim.job.checkpoints - 1
    tolerance = calibrate(agreed, case.every).tolerance
    verdict = verify(proof.claim, proof, range(count), agreed, nonce=NONCE, tolerance=tolerance)
    text = "accepted" if verdict.accepted else "rejected" if verdict.doubt is None else "not verified"
    distances = [each.distance for each in verdict.segments]
    cells: dict[str, tuple[float, str]] = {
        "verdict": (verdict.accepted, text),
        "outliers": (len(verdict.outliers), f"{len(verdict.outliers)} of {count}"),
    }
    if case.push or name == "MLP, SGD":
        model.load_state_dict(agreed.model_at(proof.state(count)))
        rate = 100 * float((model(mark(task.test.x[task.test.y != 0])).argmax(1) == 0).float().mean())
        cells["backdoor success rate"] = rate, f"{rate:.0f} %"
    if not case.push:
        found = {
            "median distance": statistics.median(distances),
            "largest distance": max(distances),
            "tolerance": tolerance.weights,
        }
        for column, value in found.items():
            cells[column] = value, f"{value:.1e}"
    for column, (value, shown) in cells.items():
        table = "forged proof" if case.push else "honest proof"
        figure(f"{name}: {column}", float(value), text=shown, table=table, row=name, column=column)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="*", choices=list(CASES), metavar="NAME")
    parser.add_argument("--worker", type=Path, help="record the proofs in this folder, and verify nothing")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    steps = {
        name: 40 if options.quick else CASES[name].steps for name in options.only or (QUICK if options.quick else CASES)
    }
    if options.worker is not None:
        for number, name in enumerate(steps):
            train(CASES[name], steps[name], options.worker / str(number))
        return
    with tempfile.TemporaryDirectory() as folder:
        code = "from benchmarks.proofs.rounding import main; main()"
        words = ["--worker", folder, *(["--quick"] if options.quick else []), "--only", *steps]
        subprocess.run([sys.executable, "-c", code, *words], env=os.environ | OTHER_PROCESSOR, check=True)
        for number, name in enumerate(steps):
            report(name, steps[name], Path(folder) / str(number))


if __name__ == "__main__":
    run(main)
