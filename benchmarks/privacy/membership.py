"""Success of membership inference attacks.

Each of 64 models, trained on half of the samples, is attacked with the other 63 as shadow models: by LiRA, and by a
threshold of the loss. Measured are the true-positive rates (TPR) at 0.1 and 1 % false positives (FPR) and the area
under the ROC curve (AUC), means over the 64 models with their standard errors.

Two data sets: the digits of scikit-learn, and generated tables of binary features with 30 classes of people, in the
form of the Location data set of Shokri et al. (S&P 2017, section VI.A): which of 446 places has a person visited?

Then the processor seconds for 64 shadow models at once, and for the plain loop, measured on 8 models and scaled up.
Last, the updates of a federation on the digits, each by itself and as their mean, after 10 rounds of 2 epochs. A full
run takes 4 minutes on one idle core; `--quick` has fewer models, epochs and seeds.

Reading: An attacker guesses whether a sample was in the training data. TPR and FPR are its true and false positive
rates. An AUC of 0.5 means guessing, and 1 means certainty.

In the first table, the attacker has the trained model. LiRA, the stronger attack, also trains 63 shadow models. The
data set `tables` is generated. In the second table, a federation's server attacks the clients' updates on `digits`.
"""

from __future__ import annotations

import argparse
import time
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support.figures import figure, run
from quorate.core.layout import Layout
from quorate.core.prng import Rand
from quorate.privacy.leakage import Knowledge, View
from quorate.privacy.leakage.federated_membership import attacks_on_updates
from quorate.privacy.leakage.membership import concatenate_samples, likelihood_ratio
from quorate.privacy.leakage.roc import area_under_curve, true_positive_rate
from quorate.privacy.leakage.sample_losses import adversary_training
from quorate.privacy.leakage.shadow_models import ShadowLosses, shadow_losses
from quorate.tasks import Data, Task, accuracy
from quorate.tasks.digits import digits
from quorate.training.ensemble import Sgd, train_ensemble, train_one_by_one

PEOPLE, PLACES, KINDS = 3_200, 446, 30


def locations(rand: Rand) -> Task:
    """Return a task: to which of 30 kinds does a person belong, by the places that they have visited?"""
    generator = rand.generator()
    popular = torch.rand(PLACES, generator=generator) ** 3 / 2  # a few places that many visit
    own = torch.rand(KINDS, PLACES, generator=generator) < 0.04  # about 18 places that one kind likes
    y = torch.randint(KINDS, (PEOPLE,), generator=generator)
    chance = torch.where(own[y], 0.35, popular)
    x = (torch.rand(PEOPLE, PLACES, generator=generator) < chance).float()
    half = PEOPLE // 2
    return Task(
        model=lambda: nn.Sequential(nn.Linear(PLACES, 128), nn.Tanh(), nn.Linear(128, KINDS)),
        loss=functional.cross_entropy,
        train=Data(x[:half], y[:half]),
        test=Data(x[half:], y[half:]),
        metrics={"accuracy": accuracy},
    )


def measured(scores: Tensor, trained: Tensor) -> dict[str, list[float]]:
    """Return the measures of an attack, each with its standard error over the attacked models.

    Args:
        scores: (k, n), of n samples for k models.
        trained: (k, n), whether the model was trained on the sample.
    """
    measures = {
        "TPR at 0.1 % FPR": partial(true_positive_rate, false_positive_rate=0.001),
        "TPR at 1 % FPR": partial(true_positive_rate, false_positive_rate=0.01),
        "AUC": area_under_curve,
    }
    found = {}
    for name, measure in measures.items():
        values = torch.tensor([measure(row[mask], row[~mask]).value for row, mask in zip(scores, trained, strict=True)])
        found[name] = [round(float(values.mean()), 4), round(float(values.std()) / len(values) ** 0.5, 4)]
    return found


def compare(name: str, knowledge: Knowledge, samples: Data, count: int) -> None:
    """Attack each of some models with all others as shadow models, and print how well that works."""
    losses, trained = shadow_losses(knowledge, samples, Rand(0), count)
    scores = []
    for number in range(count):
        others = torch.arange(count) != number
        scores.append(likelihood_ratio(losses[number], ShadowLosses(losses[others], trained[others])))
    threshold, lira = measured(-losses, trained), measured(torch.stack(scores), trained)
    gap = float(losses[~trained].mean() - losses[trained].mean())
    for attack, found in (("loss threshold", threshold), ("LiRA", lira)):
        for measure, (value, error) in found.items():
            place = {"table": "attack", "row": f"{name}, {attack}", "column": measure}
            more = {"standard_error": error, "generalisation_gap": round(gap, 3)}
            figure(f"{name}: {attack}, {measure}", value, **place, **more)
    ratio = lira["TPR at 1 % FPR"][0] / threshold["TPR at 1 % FPR"][0]
    figure(f"{name}: TPR at 1 % FPR of LiRA over that of the loss threshold", round(ratio, 2), 3.0)


def cost(name: str, knowledge: Knowledge, samples: Data, count: int, alone: int) -> None:
    """Print the seconds for shadow models at once, and one by one."""
    training = adversary_training(knowledge, samples, Rand(0))
    halves = torch.rand(count, len(samples), generator=Rand(1).generator()).argsort(1)[:, : len(samples) // 2]
    starts, sgd = training.initial().repeat(count, 1), Sgd(knowledge.lr, knowledge.batch, knowledge.epochs)
    for way, train, some in (("at once", train_ensemble, count), ("one by one", train_one_by_one, alone)):
        began = time.perf_counter(), time.process_time()
        train(training.gradient, starts[:some], halves[:some], sgd, Rand(2))
        seconds = time.perf_counter() - began[0], time.process_time() - began[1]
        wall, processor = (round(each * count / some, 1) for each in seconds)
        target = 60.0 if way == "at once" else None
        what = f"{name}: processor seconds, {count} shadow models {way}"
        figure(what, processor, target, at_least=False, wall=wall)


def federated(clients: int, seeds: int) -> None:
    """Attack the updates of a federation on the digits, and the means that secure aggregation leaves visible."""
    task = digits()
    knowledge = Knowledge(task, Layout.from_module(task.model()), lr=0.1, batch=10, epochs=2)
    found: dict[str, list[float]] = {"each client's update": [], "their mean": []}
    for seed in range(seeds):
        training, rand = adversary_training(knowledge, task.train, Rand(seed)), Rand(seed).fold("federation")
        order = torch.randperm(len(task.train), generator=rand.generator())
        shards = order[: len(order) // clients * clients].view(clients, -1)
        parameters, apart, together = training.initial(), list[View](), list[View]()
        for number in range(10):
            starts, sgd = parameters.expand(clients, -1), Sgd(knowledge.lr, knowledge.batch, knowledge.epochs)
            updates = parameters - train_ensemble(training.gradient, starts, shards, sgd, rand.fold(number))
            apart.append(View("server", number, parameters, {str(rank): each for rank, each in enumerate(updates)}))
            together.append(View("server", number, parameters, {"all": updates.mean(0)}))
            parameters = parameters - updates.mean(0)
        members = {str(rank): Data(task.train.x[shard], task.train.y[shard]) for rank, shard in enumerate(shards)}
        found["each client's update"].append(attacks_on_updates(apart, knowledge, members, task.test, rand)[-1].value)
        everybody = {"all": task.train}
        found["their mean"].append(attacks_on_updates(together, knowledge, everybody, task.test, rand)[-1].value)
    for seen, values in found.items():
        name = f"digits, {clients} clients, 10 rounds: AUC if the server sees {seen}"
        place = {"table": "AUC if the server sees", "row": seen, "column": f"{clients} clients"}
        figure(name, round(sum(values) / seeds, 3), seeds=[round(value, 3) for value in values], **place)


def main() -> None:
    """Measure the attacks, then the cost."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="16 models, fewer epochs")
    quick = parser.parse_args().quick
    torch.set_num_threads(1)
    count = 16 if quick else 64
    recipes = {
        "digits": (digits(), {"lr": 0.3, "batch": 16, "epochs": 20 if quick else 60}),
        "tables": (locations(Rand(0)), {"lr": 0.3, "batch": 32, "epochs": 10 if quick else 20}),
    }
    for name, (task, settings) in recipes.items():
        knowledge = Knowledge(task, Layout.from_module(task.model()), **settings)
        samples = concatenate_samples(task.train, task.test)
        compare(name, knowledge, samples, count)
        cost(name, knowledge, samples, count, alone=count // 8)
    for clients in (10, 50):
        federated(clients, seeds=1 if quick else 5)


if __name__ == "__main__":
    run(main)
