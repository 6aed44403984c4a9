"""Recovery of training images from updates (deep leakage from gradients).

Every attack of `quorate audit` that fits is run on MNIST with new models: `2nn` and `cnn` of the task, and a small
network with sigmoids and no linear layer that sees enough, as in "Deep leakage from gradients", so that only gradient
inversion remains. Measured are the PSNR of the best recovered image over the trials, how many trials reach 60 dB, the
share of correct labels, and the PSNR of the mean image, which needs no update. `--out FOLDER` writes a PNG file for
each cell: true images above, recovered ones below. One model takes 5 to 20 minutes on one core; `--quick` has one
model, four updates and two trials.

Reading: A server attacks the updates of untrained models for MNIST, which the columns name. Each trial counts the best
image that any of our attacks recovers.

The first table gives the median of its peak signal-to-noise ratio (PSNR). From 30 dB on, an image looks like the true
one, whereas guessing reaches 12 to 20 dB. The second table counts the trials that recover an image up to rounding,
which means at least 60 dB.
"""

from __future__ import annotations

import argparse
import struct
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.support.figures import data_folder, figure, quartiles, run, skip
from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.top_k import TopK
from quorate.privacy.leakage import Finding, Knowledge, View
from quorate.privacy.leakage.reconstruction import attacks
from quorate.tasks import Task
from quorate.tasks.mnist import mnist
from quorate.training.gradient import Objective

LR = 0.1
SHOWN = 10  # pairs of images in a picture


def sigmoids() -> nn.Module:
    """Build a network of three convolutions, with larger initial weights than usual."""
    layers = [
        nn.Conv2d(1, 12, 5, stride=2, padding=2),
        nn.Sigmoid(),
        nn.Conv2d(12, 12, 5, stride=2, padding=2),
        nn.Sigmoid(),
        nn.Conv2d(12, 12, 5, padding=2),
        nn.Sigmoid(),
        nn.Flatten(),
        nn.Linear(588, 10),
    ]
    for layer in layers:
        for parameter in layer.parameters():
            nn.init.uniform_(parameter, -0.5, 0.5)
    return nn.Sequential(*layers)


@dataclass(frozen=True)
class Setting:
    """How many images an update is computed on, and what happens to it before it is seen."""

    name: str
    clients: int = 1
    images: int = 1  # of a client
    batch: int | None = None
    change: Callable[[Tensor, Rand], Tensor] = lambda update, rand: update


def noisy(deviation: float) -> Callable[[Tensor, Rand], Tensor]:
    """Clip a gradient to the norm 1, and add noise."""

    def change(update: Tensor, rand: Rand) -> Tensor:
        gradient = update / LR
        noise = torch.randn(len(update), generator=rand.generator()) * deviation
        return LR * (gradient / max(1.0, float(gradient.norm())) + noise)

    return change


def sparse(ratio: float) -> Callable[[Tensor, Rand], Tensor]:
    """Send the largest entries only."""

    def change(update: Tensor, rand: Rand) -> Tensor:
        codec, at = TopK(ratio), StepContext(0, 0, 1, rand)
        head, side, _ = codec.encode(update.clone(), {}, at)
        return codec.decode(head, side, update, at)

    return change


SETTINGS = (
    Setting("gradient of one image"),
    Setting("gradient of one image, top-k of 10 %", change=sparse(0.1)),
    Setting("gradient of one image, top-k of 1 %", change=sparse(0.01)),
    Setting("gradient of one image, clipped to 1, noise 0.001", change=noisy(0.001)),
    Setting("gradient of one image, clipped to 1, noise 0.01", change=noisy(0.01)),
    Setting("gradient of one image, clipped to 1, noise 0.1", change=noisy(0.1)),
    Setting("gradient of 8 images", images=8),
    Setting("mean of 8 clients with one image", clients=8),
    Setting("mean of 10 clients with 10 images, 5 steps", clients=10, images=10, batch=2),
)
QUICK = (0, 2, 4, 7)  # of SETTINGS


def attacked(setting: Setting, task: Task, trial: int, steps: int) -> list[Finding]:
    """Compute the updates of clients with images of their own and a new model, and attack what the server sees."""
    with torch.random.fork_rng():
        torch.manual_seed(trial)
        objective = Objective(task.model(), task.loss, task.l2)
    layout = Layout.from_module(objective)
    start, rand = layout.flatten(objective), Rand(0).fold("trial", trial)
    count = setting.clients * setting.images
    chosen = torch.randperm(len(task.train), generator=rand.generator())[:count]
    x, y = task.train.x[chosen], task.train.y[chosen]
    updates = []
    for own in torch.arange(count).split(setting.images):
        now = start.clone()
        for places in own.split(setting.batch or len(own)):
            layout.adopt(objective, now)
            slopes = torch.autograd.grad(objective(x[places], y[places]), list(objective.parameters()))
            now = now - LR * torch.cat([each.reshape(-1) for each in slopes])
        updates.append(setting.change(start - now, rand.fold("change")))
    name = "client 0" if setting.clients == 1 else f"{setting.clients} clients"
    view = View("server", 0, start, {name: torch.stack(updates).mean(0)})
    return attacks(view, Knowledge(task, layout, LR, setting.batch), {name: (x, y)}, rand, steps)


def write_png(path: Path, pixels: Tensor) -> None:
    """Write a grey image (height, width) with values in [0, 1]; source of the format: RFC 2083."""
    rows = (pixels.clamp(0, 1) * 255).round().to(torch.uint8)
    data = b"".join(b"\0" + bytes(row.tolist()) for row in rows)
    parts = [(b"IHDR", struct.pack(">IIBBBBB", rows.shape[1], rows.shape[0], 8, 0, 0, 0, 0))]
    parts += [(b"IDAT", zlib.compress(data)), (b"IEND", b"")]
    packed = b"".join(
        struct.pack(">I", len(body)) + kind + body + struct.pack(">I", zlib.crc32(kind + body)) for kind, body in parts
    )
    path.write_bytes(b"\x89PNG\r\n\x1a\n" + packed)


def picture(pairs: Sequence[tuple[Tensor, Tensor]]) -> Tensor:
    """Return the true images in a row, and the recovered ones below, three times as large."""
    rows = [torch.cat([pair[part].reshape(28, 28) for pair in pairs], dim=1) for part in (1, 0)]
    return torch.cat(rows).repeat_interleave(3, 0).repeat_interleave(3, 1)


def measure(model: str, number: int, trials: int, given: argparse.Namespace, data: Path) -> None:
    """Attack the updates of a model in one setting, print the figures, and write the picture."""
    setting, task = SETTINGS[number], mnist(data=data, model="2nn" if model == "2nn" else "cnn")
    task = replace(task, model=sigmoids) if model == "sigmoids" else task
    best, labels = list[Finding](), list[Finding]()
    for trial in range(trials):
        found = attacked(setting, task, trial, given.steps)
        labels += [each for each in found if each.target.startswith("labels")]
        best.append(max((each for each in found if each.samples), key=lambda each: each.value))
    values, names = [each.value for each in best], [each.attack for each in best]
    low, middle, high = quartiles(values)
    exact, right = sum(value >= 60 for value in values), sum(each.value for each in labels) / trials
    figure(
        f"{model}, {setting.name}: median PSNR, dB",
        middle,
        table="PSNR in dB if the server sees",
        row=setting.name,
        column=f"`{model}`",
        text=f"{middle:.1f}",
        quartiles=[low, high],
        exact=exact,
        trials=trials,
        attack=max(names, key=names.count),
        chance=sum(each.chance for each in best) / trials,
        correct_labels=right,
    )
    place = {"table": "exact recoveries if the server sees", "row": setting.name, "column": f"`{model}`"}
    figure(f"{model}, {setting.name}: exact recoveries", exact, text=f"{exact} of {trials}", **place)
    if number == 0:
        figure(f"{model}: lowest PSNR of one image from its gradient, dB", min(values), 60.0)
        figure(f"{model}: correct labels, %", right, 100.0)
    if given.out:
        given.out.mkdir(parents=True, exist_ok=True)
        pairs = [(each.samples[0][0], each.samples[1][0]) for each in best[:SHOWN] if each.samples]
        write_png(given.out / f"{model}_{number}.png", picture(pairs))


def main() -> None:
    """Measure all models and settings."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", default=["2nn", "cnn", "sigmoids"])
    parser.add_argument("--settings", type=int, nargs="+", default=range(len(SETTINGS)), help="numbers of rows, from 0")
    parser.add_argument("--trials", type=int, default=20, help="of the first row; others have a quarter")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--out", type=Path, help="folder for the pictures")
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_args()
    data = data_folder()
    if data is None or not (data / "mnist").is_dir():
        skip("QUORATE_DATA names no folder with mnist/")
    torch.set_num_threads(1)
    if given.quick:
        given.models, given.settings = ["2nn"], QUICK
    for model in given.models:
        for number in given.settings:
            trials = 2 if given.quick else given.trials if number == 0 else max(1, given.trials // 4)
            measure(model, number, trials, given, data)


if __name__ == "__main__":
    run(main)
