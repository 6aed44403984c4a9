"""Traffic of private prediction with helper servers, compared with SPU.

Argmax of 1,000 x 10 numbers, ReLU of 12,800, and MNIST's `2nn` (784, 200, 200, 10) for 100 images, on one thread: both
servers in one process, in turns. Seconds hold what servers and owner compute; bytes are what both servers send to each
other, and, apart, what the owner deals. `--spu PYTHON`, an interpreter that has `spu`, adds SPU's semi-honest protocol
SEMI2K for the same work, in its simulator. Then, the classes of MNIST's 10,000 test images are compared with those that
a trained model gives them: that of `--agreement RUN`, or one that is trained for this. `--quick` compares 1,000 images.

Reading: SPU 0.9.5 computes the same operations with its semi-honest protocol SEMI2K. Its simulator draws the shared
randomness without sending it. In Quorate, the model's owner sends that randomness beforehand, so the table lists these
bytes in a column of their own.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.support.figures import data_folder, figure, quartiles, run
from benchmarks.support.paths import PEERS
from quorate.privacy.private_prediction import comparisons, layers, protocol
from quorate.privacy.private_prediction.comparisons import Rounds
from quorate.privacy.private_prediction.ring import encode
from quorate.privacy.private_prediction.shares import Dealer, Holder, Stream

HERE = Path(__file__).parent
NAMES = {"argmax": "argmax of 1,000 x 10", "relu": "ReLU of 12,800", "mlp": "`2nn`, 100 images"}
MPYC = 140.0  # seconds of MPyC 0.11 for the argmax, ten times those of 100 rows on a machine like this one


class Session:
    """Owner and two servers in memory; counts the servers' rounds and bytes, and the owner's bytes."""

    def __init__(self) -> None:
        keys = os.urandom(32), os.urandom(32)
        self.dealer, self.holders = Dealer(keys, os.urandom(32)), (Holder(0, keys[0]), Holder(1, keys[1]))
        self.rounds = self.sent = self.dealt = 0

    def deal(self, function: Callable[[], Any]) -> Any:
        """Call a function that deals, and hand over what it has dealt."""
        made, dealt = function(), self.dealer.take_outgoing()
        self.dealt += len(dealt)
        self.holders[1].receive(dealt)
        return made

    def run(self, first: Rounds, second: Rounds) -> tuple[Tensor, Tensor]:
        """Run both servers in turns; return their shares."""
        one, other = next(first), next(second)
        while True:
            self.rounds, self.sent = self.rounds + 1, self.sent + 2 * one.numel() * one.element_size()
            results = []
            for server, received in ((first, other), (second, one)):
                try:
                    results.append((server.send(received), False))
                except StopIteration as stop:
                    results.append((stop.value, True))
            (one, ended), (other, _) = results
            if ended:
                return one, other


def argmax(session: Session, x: Tensor) -> Tensor:
    """Return the place of each row's maximum."""
    numbers = encode(x.T)
    mask = session.dealer.mask(numbers.shape)
    session.deal(lambda: comparisons.deal_largest(session.dealer, mask))
    for holder in session.holders:
        holder.mask(numbers.shape)
    session.rounds, session.sent = 1, 2 * 8 * numbers.numel()  # the masked numbers
    one, other = session.run(*(comparisons.largest(holder, numbers + mask) for holder in session.holders))
    return comparisons.unpack_bits(one ^ other).argmax(0)


def relu(session: Session, x: Tensor) -> Tensor:
    """Return the positive parts."""
    layer, numbers = layers.ReLU(), encode(x)
    mask = session.dealer.mask(numbers.shape)
    session.deal(lambda: layer.deal(session.dealer, mask))
    session.rounds, session.sent = 1, 2 * 8 * numbers.numel()
    shares = [holder.mask(numbers.shape) for holder in session.holders]
    one, other = session.run(
        *(layer.evaluate(holder, numbers + mask, share) for holder, share in zip(session.holders, shares, strict=True))
    )
    return one + other


class Model:
    """A model whose weights have been shared once."""

    def __init__(self, session: Session, model: nn.Module) -> None:
        self.session, public = session, layers.extract_layers(model, owner=False)
        self.owners = session.deal(
            lambda: protocol.share_weights(session.dealer, layers.extract_layers(model, owner=True))
        )
        self.prepared = [protocol.take_weights(holder, public) for holder in session.holders]

    def classes(self, x: Tensor) -> Tensor:
        """Return the classes of inputs (n, ...)."""
        session, key = self.session, os.urandom(32)
        session.rounds = session.sent = session.dealt = 0
        session.deal(lambda: protocol.deal(session.dealer, self.owners, x.shape, Stream(key)))
        masked = protocol.masked_inputs(x, Stream(key))
        evaluated = (
            protocol.evaluate(holder, layers_of_server, masked)
            for holder, layers_of_server in zip(session.holders, self.prepared, strict=True)
        )
        return protocol.reconstruct_classes(*session.run(*evaluated), len(x))


def megabytes(name: str, column: str, sent: int) -> None:
    """Print an entry of the table."""
    place = {"table": "operation", "row": NAMES[name], "column": column}
    figure(f"{name}: megabytes, {column}", sent / 1e6, unit="MB", **place)


def report(name: str, session: Session, function: Callable[[], Tensor], expected: Tensor, repeats: int) -> float:
    """Print seconds, bytes and rounds; return the seconds."""
    seconds = []
    for _ in range(repeats):
        session.dealt = 0
        began = time.perf_counter()
        found = function()
        seconds.append(time.perf_counter() - began)
    low, middle, high = quartiles(seconds)
    correct = float((found == expected).double().mean())
    figure(f"{name}: seconds", middle, unit="s", quartiles=[low, high], correct=correct)
    megabytes(name, "bytes between the two servers", session.sent)
    megabytes(name, "bytes from the model's owner, beforehand", session.dealt)
    rounds = {"table": "operation", "row": NAMES[name], "column": "rounds", "text": str(session.rounds)}
    figure(f"{name}: rounds of communication", session.rounds, **rounds)
    return middle


def main() -> None:
    """Print all figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--spu", metavar="PYTHON", help="an interpreter that has spu and jax")
    parser.add_argument("--agreement", metavar="RUN", type=Path, help="folder of a run with a trained model")
    given = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    repeats = 3 if given.quick else 21
    numbers, session = torch.randn(1000, 10), Session()
    seconds = {"argmax": report("argmax", session, lambda: argmax(session, numbers), numbers.argmax(1), repeats)}
    sent = {"argmax": session.sent}
    figure("argmax, MPyC's seconds over ours", MPYC / seconds["argmax"], target=100)
    values, session = torch.randn(100, 128), Session()
    expected = encode(values).clamp(min=0)
    seconds["relu"] = report("relu", session, lambda: relu(session, values), expected, repeats)
    sent["relu"] = session.sent
    model = nn.Sequential(
        nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10)
    ).requires_grad_(False)
    images, shared = torch.rand(100, 784), Model(Session(), model)
    expected = model(images).argmax(1)
    seconds["mlp"] = report("mlp", shared.session, lambda: shared.classes(images), expected, repeats)
    sent["mlp"] = shared.session.sent
    if given.spu:
        compare_with_spu(given.spu, seconds, sent, repeats)
    images_compared, data = 1_000 if given.quick else 10_000, data_folder()
    if given.agreement:
        agreement(given.agreement, images_compared)
    elif data is None or not (data / "mnist").is_dir():
        print(json.dumps({"skipped": "agreement with a trained model: QUORATE_DATA names no folder with mnist/"}))
    else:
        with tempfile.TemporaryDirectory() as folder:
            agreement(trained(Path(folder) / "run", 100 if given.quick else 1000), images_compared)


def compare_with_spu(python: str, seconds: dict[str, float], sent: dict[str, int], repeats: int) -> None:
    """Run the same work on SPU, and print ratios of seconds and of bytes between the servers."""
    command = [python, str(PEERS / "private_prediction_peer.py"), str(repeats)]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    links = re.findall(r"total send bytes (\d+), .*send actions (\d+)", output)[:: repeats + 1]
    measured = next(json.loads(line) for line in output.splitlines() if line.startswith("{"))
    for (name, peer), (count, messages) in zip(measured.items(), links, strict=True):
        ratio = seconds[name] / peer["seconds"]
        figure(f"{name}, seconds over SPU's", ratio, target=3, at_least=False, spu=peer["seconds"])
        ratio = sent[name] / (2 * int(count))
        figure(f"{name}, bytes over SPU's", ratio, target=3, at_least=False, messages=int(messages))
        megabytes(name, "bytes of SPU", 2 * int(count))


def trained(run: Path, steps: int) -> Path:
    """Train MNIST's `2nn`; return the run's folder."""
    from quorate.runs import run as runs
    from quorate.runs.recipe.recipe import resolve

    recipe = {
        "workers": 1,
        "task": {"name": "mnist", "model": "2nn"},
        "program": {"name": "synchronous_sgd", "steps": steps, "batch": 64},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "record": {"evaluate": 0, "checkpoint": 0},
    }
    runs.simulate(resolve(recipe, "mnist", HERE), 1, run, data_folder())
    return run


def agreement(run: Path, images: int) -> None:
    """Compare classes with the model's, and say how close its two largest outputs are where they differ."""
    from quorate.runs import final_model

    final = final_model.load(run)
    x = final_model.test_data(final)[0][:images]
    shared, outputs = Model(Session(), final.module), final_model.outputs(final, x)
    found = torch.cat([shared.classes(part) for part in x.split(500)])
    differs = found != outputs.argmax(1)
    first, second = outputs[differs].topk(2).values.T
    gaps = (first - second).tolist()
    same = len(x) - int(differs.sum())
    place = {"table": "test images", "row": "MNIST, `2nn`", "column": "predictions equal to the plain model's"}
    text = f"{same:,} of {len(x):,}"
    figure("agreement with the model", same / len(x), target=0.999, gaps=gaps, text=text, **place)


if __name__ == "__main__":
    run(main)
