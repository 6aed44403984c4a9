"""Does the first sentence of a report name the cause of a bad result, and no cause for a good one?

    python -m benchmarks.diagnostics.diagnosis --quick     # situations with a known cause, and four ready recipes
    python -m benchmarks.diagnostics.diagnosis             # all situations, and a dozen of ready recipes
    python -m benchmarks.diagnostics.diagnosis shuffled    # those with a word in their names

Each situation is a training with real data in which one thing is wrong. The figures are the share of situations whose
cause was named, and the number of ready recipes for which one was named, though nothing is wrong.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.figures import data_folder, figure, run
from quorate.core.errors import QuorateError
from quorate.runs.recipe.recipe import Recipe, load, parse
from quorate.runs.run import simulate

TASK = '''
"""Real data, each time with one thing wrong."""
import torch
from sklearn.datasets import load_breast_cancer, load_digits, load_wine
from torch import nn
from torch.nn import functional

from quorate.exchange.topologies import periodic
from quorate.tasks import Data, Task, accuracy


def task(*, wrong: str = "") -> Task:
    x, y = load_digits(return_X_y=True)
    x, y, layers, loss = torch.tensor(x).float() / 16, torch.tensor(y), (64, 64, 10), functional.cross_entropy
    generator = torch.Generator().manual_seed(1)
    if wrong == "inputs":
        x, y = (torch.tensor(each) for each in load_breast_cancer(return_X_y=True))
        x, layers = x.float(), (30, 16, 2)
    if wrong == "unbalanced":  # one of two kinds of digits is rare, and the pixels that are left say little
        y, x, layers = (y == 8).long(), x[:, [1, 7, 8, 15]], (4, 8, 2)
    if wrong == "small inputs":
        x = x / 10_000
    order = torch.randperm(len(x), generator=generator)
    x, y = x[order], y[order]
    first = len(x) * 4 // 5
    train_y = y[:first].clone()
    if wrong == "shuffled":
        train_y = train_y[torch.randperm(first, generator=generator)]
    if wrong == "one worker":  # it numbers the classes from the other end
        train_y[: first // 8] = 9 - train_y[: first // 8]

    def model() -> nn.Module:
        first_layer, last_layer = nn.Linear(*layers[:2]), nn.Linear(*layers[1:])
        if wrong == "frozen":
            first_layer, last_layer = nn.Sequential(nn.Linear(64, 12), nn.Tanh(), nn.Linear(12, 64)), last_layer
            first_layer.requires_grad_(False)
        made = nn.Sequential(first_layer, nn.ReLU(), last_layer)
        return nn.Sequential(made, nn.Threshold(1e9, 0.0)) if wrong == "model" else made

    key = torch.arange(first) * 8 // first
    return Task(model, loss, Data(x[:first], train_y, key), Data(x[first:], y[first:]), {"accuracy": accuracy})


def rings(rank, size, step):
    """Two rings that are never connected."""
    half = size // 2
    first = rank // half * half
    return [(rank, 0.5), (first + (rank - first + 1) % half, 0.5)]


@periodic(500)
def halves(rank, size, step):
    """Two rings that are connected in every 500th step only, which the run does not reach."""
    half = size // 2
    if step % 500 == 499:
        return [(rank, 0.5), ((rank + half) % size, 0.5)]
    return rings(rank, size, step)
'''
RECIPE = """
seed = 3
workers = {workers}
[task]
name = "wrong.py:task"
wrong = "{wrong}"
[program]
{program}
[optimizer]
name = "sgd"
lr = {lr}
{more}
"""
SYNCHRONOUS = 'name = "synchronous_sgd"\nsteps = 200\nbatch = 32'
GOSSIP = 'name = "gossip"\nsteps = 200\nbatch = 32\n[topology]\nname = "ring"'
LOCAL = 'name = "local_sgd"\nsteps = 200\nbatch = 32\n[period]\nname = "every"\ntau = 50'
FEDERATED = 'name = "federated"\nrounds = 30\ncohort = 10\nepochs = 1\nbatch = 10\nrequire = { samples = 1 }'
ONE_CLASS = '[partition]\nname = "shards"\nper_worker = 1'
ABSENT = ONE_CLASS + '\n[availability]\nname = "trace"\nfile = "present.csv"'
SELDOM = GOSSIP.replace("ring", "wrong.py:halves")
READY = ("first_run", "gossip", "local_sgd", "federated/fed_avg")
MORE_READY = (
    *("robust", "diloco", "push_sum", "torus_gossip", "stragglers", "parameter_server", "large_batch", "pipeline"),
    *("compressed/top_k", "compressed/choco_gossip", "federated/scaffold", "federated/adult", "federated/ditto"),
)


class Situation(NamedTuple):
    """A training in which something is wrong.

    Args:
        causes: names of the causes of which one has to be reported.
    """

    name: str
    causes: tuple[str, ...]
    wrong: str = ""
    program: str = SYNCHRONOUS
    lr: float = 0.2
    workers: int = 8
    more: str = ""

    @property
    def recipe(self) -> str:
        """Its recipe as text."""
        return RECIPE.format(**{name: getattr(self, name) for name in ("workers", "wrong", "program", "lr", "more")})


SITUATIONS = (
    Situation("a learning rate 100 times too small", ("learning_rate",), program=GOSSIP, lr=0.002),
    Situation("a learning rate that is too large", ("learning_rate",), lr=50.0),
    Situation("shuffled labels", ("unrelated_labels",), "shuffled"),
    Situation("one class a worker", ("uneven_classes",), program=LOCAL, workers=10, more=ONE_CLASS),
    Situation("a frozen layer", ("frozen_layers",), "frozen"),
    Situation("clients that never take part", ("absent_clients",), program=FEDERATED, workers=10, more=ABSENT),
    Situation("a topology of two rings", ("refused",), program=GOSSIP.replace("ring", "wrong.py:rings")),
    Situation("two rings that are seldom connected", ("separate_workers",), program=SELDOM, more=ONE_CLASS),
    Situation("a constant guess on unbalanced classes", ("unbalanced_classes",), "unbalanced"),
    Situation("inputs that are not scaled", ("unscaled_inputs",), "inputs"),
    Situation("too few steps", ("few_steps",), program=SYNCHRONOUS.replace("200", "3")),
    Situation("a Byzantine worker", ("malicious_workers",), more='[attack]\nname = "reversed_gradient"'),
    Situation(
        "a worker with other labels", ("contradicting_labels",), "one worker", more='[partition]\nname = "natural"'
    ),
    Situation("a model that can't learn", ("frozen_layers",), "model"),
    Situation("inputs that are far too small", ("unscaled_inputs", "learning_rate"), "small inputs"),
)


def diagnosis(recipe: Callable[[], Recipe], folder: Path) -> tuple[dict[str, Any], float]:
    """Run a recipe, and return what its folder holds of the diagnosis, with the seconds that it took."""
    began = time.perf_counter()
    try:
        made = recipe()
        simulate(made, made.workers, folder, data_folder())
    except QuorateError as error:
        if not (folder / "run.json").exists():
            return {"cause": "refused", "sentence": error.problem}, time.perf_counter() - began
    facts = json.loads((folder / "run.json").read_text())
    return {"cause": None, "sentence": ""} | facts.get("diagnosis", {}), time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    ready = READY if options.quick else READY + MORE_READY

    def chosen(name: str) -> bool:
        return not options.words or any(word in name for word in options.words)

    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder)
        (place / "wrong.py").write_text(TASK)
        (place / "present.csv").write_text("".join(f"{client},0,1000000000\n" for client in range(6)))
        named, asked, alarms = 0, 0, 0
        for number, each in enumerate(each for each in SITUATIONS if chosen(each.name)):
            load_it = partial(parse, each.recipe, f"wrong-{number}", place)
            found, seconds = diagnosis(load_it, place / f"wrong-{number}")
            right = found["cause"] in each.causes
            named, asked = named + right, asked + 1
            print(f"{'ok   ' if right else 'WRONG'} {each.name} ({seconds:.1f} s): {found['sentence']}", flush=True)
            print(f"      {found.get('why', '')}", flush=True)
        for name in filter(chosen, ready):
            found, seconds = diagnosis(partial(load, Path(name)), place / name.replace("/", "-"))
            alarms += found["cause"] is not None
            print(f"{'WRONG' if found['cause'] else 'ok   '} {name} ({seconds:.1f} s): {found['sentence']}", flush=True)
    if options.words:  # the figures are those of all
        return
    figure("share of situations whose cause is named", named / asked, 0.9, table="Diagnosis", row="causes named")
    figure("ready recipes with a false alarm", alarms, 0, at_least=False, table="Diagnosis", row="false alarms")


if __name__ == "__main__":
    run(main)
