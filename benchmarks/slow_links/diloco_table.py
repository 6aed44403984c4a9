"""Language model loss and traffic with DiLoCo, compared with DDP.

A GPT reads tiny Shakespeare, 64 characters a sequence. All ways read the same tokens. DDP averages float32 gradients in
every step. DiLoCo synchronises after each period, with `bin_means` of 4 or 2 bits, or as SparseLoCo does: 2 bits for a
64th of the entries. `decoupled_diloco` sends two messages a worker, whatever their number. The learning rate warms up
for a twentieth of the run, and then falls along a cosine to a tenth. The loss is that of the outer parameters on 512
test sequences.

First, a model of a million parameters on 4 simulated workers for 1,500 steps, then on 2 processes for 1,000, with each
of `--seeds`. Then other settings, on one of a tenth of that.

Reading: A GPT trains on Shakespeare on four simulated workers, for 1,500 steps in the first table and 400 in the
second. Loss and traffic are relative to DDP with the same optimizer and seed, at the base learning rate.

Some rows raise the learning rate by half. The row with DDP shows how little of their improvement the higher rate gives
by itself. "2 bits of 1/64" means that only a 64th of the entries is sent, with 2 bits each.
"""

from __future__ import annotations

import argparse
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import torch

import quorate
from benchmarks.support.figures import data_folder, figure, machine, run, skip

BIN_MEANS = {"name": "bin_means"}
FEEDBACK = {"name": "error_feedback"}
OPTIMIZERS: dict[str, dict[str, Any]] = {
    "adamw": {"lr": 0.004, "betas": [0.9, 0.95], "weight_decay": 0.1},
    "muon": {"lr": 0.016, "adjust_lr_fn": "match_rms_adamw", "ns_dtype": "float32"},
}
OUTER = {
    "adamw": {"name": "momentum", "lr": 0.7, "momentum": 0.8},
    "muon": {"name": "momentum", "lr": 0.7, "momentum": 0.6},
}
CODECS: dict[str, list[dict[str, Any]]] = {
    "32": [],
    "4": [FEEDBACK, BIN_MEANS | {"bits": 4}],
    "2": [FEEDBACK, BIN_MEANS | {"bits": 2}],
    "sparse": [FEEDBACK | {"decay": 0.95}, {"name": "top_k", "ratio": 1 / 64}, BIN_MEANS | {"bits": 2}],
}
LABELS = {"32": "float32", "4": "4 bits", "2": "2 bits", "sparse": "2 bits of 1/64"}


@dataclass(frozen=True)
class Way:
    """One way to train.

    Args:
        optimizer: of the workers.
        period: steps between synchronisations; 0: DDP.
        bits: key of `CODECS`.
        program: that synchronises.
        processes: real workers; 0: 4 are simulated.
        rate: factor of the optimizer's learning rate.
    """

    optimizer: str = "muon"
    period: int = 0
    bits: str = "32"
    program: str = "diloco"
    processes: int = 0
    rate: float = 1.0

    def __str__(self) -> str:
        name = "Muon" if self.optimizer == "muon" else "AdamW"
        way = f"`{self.program}`, period {self.period}, {LABELS[self.bits]}" if self.period else "DDP"
        way += f", {self.rate:g} times the learning rate" if self.rate != 1 else ""
        return f"{name}, {way}" + (f", {self.processes} processes" if self.processes else "")

    @property
    def plain(self) -> Way:
        """DDP with the same optimizer and workers."""
        return Way(self.optimizer, processes=self.processes)


DECOUPLED = "decoupled_diloco"
ASKED = (Way(), Way("muon", 7, "2", DECOUPLED, rate=1.5), Way(processes=2), Way("muon", 7, "2", DECOUPLED, 2, 1.5))
OTHERS = (
    Way(),
    Way(rate=1.5),
    Way("muon", 7, "2", DECOUPLED),
    Way("muon", 7, "2", DECOUPLED, rate=1.5),
    Way("muon", 30, "4"),
    Way("muon", 30, "2"),
    Way("muon", 30),
    Way("muon", 15, "2"),
    Way("muon", 60, "4"),
    Way("muon", 5, "sparse"),
    Way("muon", 30, "sparse"),
    Way("adamw"),
    Way("adamw", 7, "2", DECOUPLED),
    Way("adamw", 30, "4"),
)


@dataclass(frozen=True)
class Size:
    """A model, and how long it is trained."""

    layers: int
    width: int
    steps: int
    batch: int


class Job(NamedTuple):
    """A training of a way, with a seed."""

    way: Way
    seed: int
    of: Size
    data: Path


def train(way: Way, seed: int, of: Size, data: Path) -> tuple[float, int]:
    """Return the test loss at the end, and the bytes that all workers have sent."""
    workers, steps, optimizer = way.processes or 4, of.steps, OPTIMIZERS[way.optimizer]
    recipe: dict[str, Any] = {
        "seed": seed,
        "workers": workers,
        "task": {"name": "tiny_gpt", "layers": of.layers, "width": of.width, "test_sequences": 512},
        "program": {"name": way.program if way.period else "synchronous_sgd", "steps": steps, "batch": of.batch},
        "optimizer": {"name": way.optimizer, **optimizer, "lr": way.rate * optimizer["lr"]},
        "learning_rate": [
            {"name": "warmup", "steps": steps // 20, "scale": "none", "start": 0.05},
            {"name": "cosine", "start": steps // 20, "steps": steps, "floor": 0.1},
        ],
        "codec": CODECS[way.bits],
    }
    if way.period:
        recipe["period"] = {"name": "every", "tau": way.period}
        recipe["outer_optimizer"] = OUTER[way.optimizer]
        if way.bits == "sparse" or way.program == DECOUPLED:
            recipe["outer_optimizer"] = {"name": "sgd", "lr": 1.0}
    with tempfile.TemporaryDirectory() as folder:
        engine = {"workers" if way.processes else "simulate": workers}
        result = quorate.run(recipe, data=data, out=Path(folder) / "run", **engine).result
    return result["loss"], result["bytes"]


def trained(job: Job) -> tuple[float, int]:
    """Carry out a training in a process of its own."""
    torch.set_num_threads(1)
    return train(*job)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="the folder of data sets")
    parser.add_argument("--quick", action="store_true", help="a small model, 60 steps, two ways")
    parser.add_argument("--only", choices=("simulated", "processes", "settings"), help="one part")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--steps", type=int, help="of the large model")
    options = parser.parse_args()
    if options.data is None:
        skip("tiny Shakespeare is needed: --data FOLDER")
    simulated, real = (Size(5, 128, options.steps or steps, 8) for steps in (1500, 1000))
    parts = {
        "simulated": [Job(way, seed, simulated, options.data) for seed in options.seeds for way in ASKED[:2]],
        "processes": [Job(way, seed, real, options.data) for seed in options.seeds for way in ASKED[2:]],
        "settings": [Job(way, 0, Size(2, 64, 400, 16), options.data) for way in OTHERS],
    }
    if options.quick:
        parts = {"simulated": [Job(way, 0, Size(1, 32, 60, 16), options.data) for way in ASKED[:2]]}
    for part, jobs in parts.items():
        if options.only in (None, part):
            with ProcessPoolExecutor(1 if part == "processes" else machine()["cores"], get_context("spawn")) as pool:
                results = dict[Job, tuple[float, int]]()
                for job, result in zip(jobs, pool.map(trained, jobs), strict=True):
                    results[job] = result
                    show(job, results)


def show(job: Job, results: dict[Job, tuple[float, int]]) -> None:
    """Give the figures of a training, beside those of DDP."""
    way, seed, of, _ = job
    loss, sent = results[job]
    large = of.width == 128
    table = "1,000,000 parameters" if large else f"{of.layers} layers of width {of.width}"
    shown: dict[str, Any] = {"row": f"{way}, seed {seed}" if large else str(way), "table": table}
    name = f"{table}, {way}, seed {seed}"
    figure(f"{name}: loss", loss, **shown, column="loss")
    if way != way.plain:
        best, most = results[job._replace(way=way.plain)]
        worst, least = (1.02, 100) if large else (None, None)
        over, fewer = "loss increase over DDP", "traffic reduction (factor)"
        more = f"{100 * (loss / best - 1):+.1f} %"
        figure(f"{name}: {over}", loss / best, worst, at_least=False, **shown, column=over, text=more)
        if way.period:
            figure(f"{name}: {fewer}", most / sent, least, **shown, column=fewer)


if __name__ == "__main__":
    run(main)
