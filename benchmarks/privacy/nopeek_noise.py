"""NoPeek with the bias-corrected statistic and with noise: quality of reconstructed inputs, and accuracy.

Two clients in turn train the CNN of `cifar10` on 10,000 images, as in `recipes/papers/nopeek_2020_protected.toml`:
2,400 steps of 64 samples, by Adam with weight decay and a cosine schedule. Cut 2 follows the first convolution, and cut
9 the hidden layer. Each run with NoPeek is compared with one of weight 0 at the same cut, with the same noise and seed.

The attacker has training images with their activations, and reconstructs 500 test images. Its gain is their SSIM minus
that of the mean image. The better of `train_decoder` and its ridge regression alone counts. Both whiten the
activations: NoPeek mostly rescales them, which hides little unless noise covers the small ones. Accuracy is measured on
all test images, with the noise.

Figures with noise are means of seeds 0 to 4, and the others of seeds 0 and 1. Steps and weight were chosen on seeds 100
and 101. `--quick` has one comparison and one seed, on synthetic images.

Source: Vepakomma, Singh, Gupta and Raskar, "NoPeek: information leakage reduction to share activations in distributed
deep learning", ICDM workshops 2020. Their CIFAR-10 notebook (github.com/tremblerz/nopeek) cuts a ResNet after the
eighth of nine blocks, adds no noise, and minimises the biased, unsquared distance correlation for 100 epochs.

Reading: An attacker trains a decoder that reconstructs images from the activations at the cut. SSIM measures how
similar they are to the true images. The attacker's gain is its SSIM above that of the mean image, which needs no
activations.

"Weight" is that of NoPeek's loss, so the rows with weight 0 are the baselines. Cut 2 follows the first convolution, and
cut 9 the hidden layer. Rows with noise are means of five seeds, and the others of two.

NoPeek lowers the distance correlation in every case. But it halves the attacker's gain only with both a deep cut and
noise, which the paper does not add.
"""

from __future__ import annotations

import argparse
import statistics
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.privacy.leakage.activation_inversion import train_decoder
from quorate.privacy.leakage.image_quality import ssim
from quorate.programs.split_learning import split_learning
from quorate.tasks import Data, Task
from quorate.tasks.cifar10 import cifar10
from quorate.tasks.partitions.iid import iid
from quorate.training.distance_correlation import distance_correlation
from quorate.training.lr_schedules.cosine import cosine
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training


class Setting(NamedTuple):
    """The clients' number of layers, the noise's standard deviation, NoPeek's weight, and the attacker's images."""

    cut: int
    noise: float
    weight: float
    leaked: int = 10_000


CLIENTS = 2
PRIVATE = 500
CLAIM = Setting(cut=9, noise=1.0, weight=1.5)
QUICK = Setting(cut=5, noise=1.0, weight=0.35)
QUICK_STEPS = 600
# At cut 2, each image gives the convolutional decoder 256 patches to learn from.
SETTINGS = (CLAIM._replace(cut=2, noise=0.0, leaked=2_000), CLAIM._replace(noise=0.0), CLAIM)


def make_synthetic_task() -> Task:
    """Return a small CNN with images (1, 12, 12): the pattern of one of four classes, on a smooth random background."""

    def draw_normal(*shape: int, seed: int) -> Tensor:
        return torch.randn(shape, generator=torch.Generator().manual_seed(seed))

    def draw_images(count: int, seed: int) -> Data:
        labels = torch.arange(count) % 4
        backgrounds = functional.interpolate(draw_normal(count, 1, 3, 3, seed=seed), (12, 12), mode="bilinear")
        return Data(backgrounds + 0.15 * draw_normal(4, 1, 12, 12, seed=0)[labels], labels)

    def build_cnn() -> nn.Sequential:
        return nn.Sequential(
            nn.Conv2d(1, 8, 3, stride=2, padding=1),
            nn.ReLU(),
            nn.Conv2d(8, 16, 3, stride=2, padding=1),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(16 * 3 * 3, 4),
        )

    return Task(model=build_cnn, loss=functional.cross_entropy, train=draw_images(2000, 1), test=draw_images(500, 2))


def train(task: Task, setting: Setting, steps: int, rand: Rand) -> nn.Sequential:
    """Train by split learning, and return the whole model."""
    if setting.weight:
        task = replace(task, distance_correlation={str(setting.cut - 1): setting.weight})
    training = Training(task, iid, CLIENTS, rand)
    program = partial(
        split_learning,
        training=training,
        exchange=Exchange(),
        optimizer=Optimizer("adam", {"lr": 2e-3, "weight_decay": 2e-3}),
        learning_rate=partial(cosine, steps=steps),
        steps=steps,
        batch=64,
        cut=setting.cut,
        noise=setting.noise,
    )
    parameters = Simulator(CLIENTS + 1, Cluster(), rand=rand).run(program)[0]
    model = task.model()
    assert isinstance(model, nn.Sequential)
    nn.utils.vector_to_parameters(parameters, model.parameters())
    return model.requires_grad_(False)


def measure(task: Task, model: nn.Sequential, setting: Setting, rand: Rand) -> dict[str, float]:
    """Attack a model's activations as the server receives them, and classify the test images from them."""
    generator = rand.fold("noise").generator()
    low = float(task.train.x.min())
    high = float(task.train.x.max())
    leaked = task.train.x[torch.randperm(len(task.train), generator=generator)[: setting.leaked]]
    rows = torch.randperm(len(task.test), generator=generator)[:PRIVATE]
    private = task.test.x[rows]

    def send(x: Tensor) -> Tensor:
        activations = torch.cat([model[: setting.cut](part) for part in x.split(256)])
        return activations + setting.noise * torch.randn(activations.shape, generator=generator)

    def score(found: Tensor) -> float:
        return float(ssim(found.clamp(low, high) - low, private - low, peak=high - low).mean())

    known = send(leaked)
    received = send(task.test.x)
    decoders = [train_decoder(known, leaked, rand.fold("decoder"), epochs=epochs, width=16) for epochs in (0, 3)]
    predictions = model[setting.cut :](received).argmax(dim=1)
    return {
        "distance correlation": float(distance_correlation(private, received[rows])),
        "SSIM": max(score(decode(received[rows])) for decode in decoders),
        "accuracy": float((predictions == task.test.y).float().mean()),
        "mean image": score(task.train.x.mean(dim=0).expand_as(private)),
    }


def compare(plain: dict[str, float], protected: dict[str, float]) -> tuple[float, float]:
    """Return the share of the attack's gain that remains with NoPeek, and the points of accuracy lost."""
    share = (protected["SSIM"] - plain["mean image"]) / (plain["SSIM"] - plain["mean image"])
    return share, 100 * (plain["accuracy"] - protected["accuracy"])


def report_row(table: str, setting: Setting, results: list[dict[str, float]]) -> None:
    """Record the means over seeds as a row of the table."""
    row = f"cut {setting.cut}, noise {setting.noise:g}, weight {setting.weight:g}"
    for column in ("distance correlation", "SSIM", "accuracy"):
        values = [round(result[column], 4) for result in results]
        mean = round(statistics.mean(values), 4)
        figure(f"{row}: {column}", mean, table=table, row=row, column=column, text=f"{mean:.3f}", seeds=values)


def main() -> None:
    """Run each setting with and without NoPeek."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--seeds", type=int, default=5, help="of the claim; other settings have at most two")
    parser.add_argument("--steps", type=int, default=2400, help="of each run")
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_args()
    settings = list(SETTINGS)
    table = "synthetic images, CNN" if given.quick else "CIFAR-10, CNN"
    if given.quick:
        task = make_synthetic_task()
        settings = [QUICK]
        given.seeds = 1
        given.steps = QUICK_STEPS
    elif given.data is None or not (given.data / "cifar10").is_dir():
        skip("no folder with cifar10/: name it by QUORATE_DATA or --data")
    else:
        task = cifar10(data=given.data)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # weight decay makes the weights of dead units subnormal, which is slow
    models: dict[tuple[Setting | None, int], nn.Sequential] = {}

    def run_seeds(setting: Setting, seeds: int) -> list[dict[str, float]]:
        # Without noise and NoPeek, every cut trains the same model.
        key = setting if setting.noise or setting.weight else None
        results = []
        for seed in range(seeds):
            if (key, seed) not in models:
                models[key, seed] = train(task, setting, given.steps, Rand(seed))
            results.append(measure(task, models[key, seed], setting, Rand(seed)))
        report_row(table, setting, results)
        return results

    for setting in settings:
        is_claim = setting == settings[-1]
        seeds = given.seeds if is_claim else min(2, given.seeds)
        plain = run_seeds(setting._replace(weight=0.0), seeds)
        protected = run_seeds(setting, seeds)
        shares, points = zip(*map(compare, plain, protected), strict=True)
        prefix = "claim" if is_claim else f"cut {setting.cut}, noise {setting.noise:g}"
        for name, values, goal in (
            ("share of the attack's gain that remains", shares, 0.5),
            ("points of accuracy lost", points, 2.0),
        ):
            target = goal if is_claim else None
            by_seed = [round(value, 3) for value in values]
            figure(f"{prefix}: {name}", round(statistics.mean(values), 3), target, at_least=False, seeds=by_seed)
    blind = round(statistics.mean(result["mean image"] for result in plain), 4)
    figure("mean image: SSIM", blind, table=table, row="mean image", column="SSIM", text=f"{blind:.3f}")


if __name__ == "__main__":
    run(main)
