"""Inference latency of a model that is split between device, edge and cloud.

1. A network of AlexNet's size and the ready cluster `mobile`, 5 Mbit/s and 20 ms: latency of the best single tier over
   that of the chosen cut with int8 activations, and the accuracy that it loses. The convolutions are random; the last
   layer is trained on digits of MNIST, enlarged and coloured.
2. An early exit of a CNN on MNIST and the cluster `home`: mean latency without it over that with it, and the accuracy
   that it loses.
3. How long it takes to find the tiers of ResNet-18, without and with codecs.

Latencies are forecasts from the tiers' speeds: the first two don't depend on the machine. Needs `mnist/` in the folder
that QUORATE_DATA names. `--quick` leaves out 1, and trains CNN and exits less.

Reading: Latency of one sample, forecast from the speeds and links of a cluster file: `mobile` has a slow mobile
connection, `home` a wireless network. The first row compares a model that is split between machines, with `int8`
activations, with the whole model on the best single machine. The second adds early exits, small classifiers that answer
easy samples after the first layers, and is compared with the best placement without them. The last column gives the
percentage points of accuracy lost, and the original accuracy.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.resnet18 import resnet18
from quorate.runs import final_model
from quorate.runs import run as runs
from quorate.runs.final_model import Final
from quorate.runs.recipe.cluster_file import load_tiers
from quorate.runs.recipe.recipe import load
from quorate.serving.placement import exits
from quorate.serving.placement.activation_messages import build_activation_exchange, sent_bytes
from quorate.serving.placement.forecast import Costs
from quorate.serving.placement.model_units import Work, split_into_units
from quorate.serving.placement.options import Option, Plan
from quorate.serving.placement.planning import Settings, make_plan
from quorate.tasks import Data, Task
from quorate.tasks.mnist import mnist

TRAINING, TEST = 1500, 1000  # enlarged digits
MOST_LOST = 0.005
CNN = """
seed = 1
workers = 1
task = {{ name = "mnist", model = "cnn" }}
program = {{ name = "synchronous_sgd", steps = {steps}, batch = 64 }}
optimizer = {{ name = "sgd", lr = 0.1 }}
record = {{ evaluate = 0, checkpoint = 0 }}
"""


def alexnet() -> nn.Sequential:
    """Return a network of the layers of AlexNet, with 57 million parameters, for ten classes."""
    convolutions = [
        (3, 64, 11, 4, 2),
        (64, 192, 5, 1, 2),
        (192, 384, 3, 1, 1),
        (384, 256, 3, 1, 1),
        (256, 256, 3, 1, 1),
    ]
    layers = list[nn.Module]()
    for number, (before, after, size, stride, padding) in enumerate(convolutions):
        layers += [nn.Conv2d(before, after, size, stride, padding), nn.ReLU()]
        layers += [nn.MaxPool2d(3, 2)] if number in (0, 1, 4) else []
    layers += [nn.Flatten(), nn.Linear(9216, 4096), nn.ReLU(), nn.Linear(4096, 4096), nn.ReLU(), nn.Linear(4096, 10)]
    for layer in layers:
        if isinstance(layer, nn.Conv2d | nn.Linear):
            nn.init.kaiming_normal_(layer.weight)
    return nn.Sequential(*layers)


def enlarged(data: Data, count: int) -> Data:
    """Return the first digits as pictures of 224 x 224 pixels, each in a colour of its own."""
    colours = 0.3 + 0.7 * torch.rand(count, 3, 1, 1, generator=torch.Generator().manual_seed(count))
    return Data(functional.interpolate(data.x[:count], size=224, mode="bilinear") * colours, data.y[:count])


@torch.no_grad()
def features(layers: nn.Sequential, x: Tensor) -> Tensor:
    """Return what the last layer takes."""
    return torch.cat([layers(part) for part in x.split(50)])


def trained_alexnet(data: Path) -> Final:
    """Return the network whose last layer is trained."""
    torch.manual_seed(0)
    whole, model = mnist(data=data, model="cnn"), alexnet()
    task = Task(alexnet, functional.cross_entropy, enlarged(whole.train, TRAINING), enlarged(whole.test, TEST))
    head = exits.train(features(model[:-1], task.train.x), task.train.y, 10)
    with torch.no_grad():
        model[-1].weight.copy_(head.weight)
        model[-1].bias.copy_(head.bias)
    return Final(model.eval(), task, Path(), None)


def compare(name: str, plan: Plan, others: dict[str, Option], target: float) -> None:
    """Print how much sooner the plan answers than the best of others, and what accuracy it loses."""
    best = min(others, key=lambda each: others[each].forecast.seconds)
    whole = plan.alternatives[f"all on {plan.tiers[0].name}"]
    assert whole.accuracy is not None
    assert plan.best.accuracy is not None
    seconds = {each: round(option.forecast.seconds, 6) for each, option in plan.alternatives.items()}
    placed = [tier.model_dump(mode="json") for tier in plan.placement().tiers]
    ratio = others[best].forecast.seconds / plan.best.forecast.seconds
    more = {"others": seconds, "codec": plan.placement().codec, "tiers": placed}
    place, before, after = {"table": "model, cluster, method", "row": name}, others[best].forecast, plan.best.forecast
    figure(f"{name}: latency of `{best}`", 1e3 * before.seconds, unit="ms", column="baseline latency", **place)
    figure(f"{name}: latency of the plan", 1e3 * after.seconds, unit="ms", column="optimised latency", **place, **more)
    figure(f"{name}: latency of `{best}` over the plan's", ratio, target, unit="x", column="speed-up", **place)
    lost = whole.accuracy - plan.best.accuracy
    place |= {"column": "accuracy lost", "text": f"{100 * lost:.2f} of {100 * whole.accuracy:.2f} %"}
    figure(f"{name}: accuracy lost", lost, MOST_LOST, at_least=False, of=whole.accuracy, **place)


def cut(data: Path) -> None:
    """Place the network of AlexNet's size."""
    settings = Settings(codecs=("int8",), most_loss=MOST_LOST, early_exits=False)
    plan = make_plan(trained_alexnet(data), load_tiers(Path("mobile")), settings)
    compare("CNN of AlexNet's size, `mobile`, split", plan, dict(plan.alternatives), 1.9)


def early_exit(data: Path, steps: int, samples: int) -> None:
    """Train a CNN, and place it with and without early exits, which are trained on some of the samples."""
    with tempfile.TemporaryDirectory() as folder:
        recipe, run = Path(folder) / "cnn.toml", Path(folder) / "run"
        recipe.write_text(CNN.format(steps=steps))
        runs.simulate(load(recipe), 1, run, data)
        final = final_model.load(run, data)
        task = replace(final.task, train=Data(*(each[:samples] for each in (final.task.train.x, final.task.train.y))))
        plan = make_plan(final._replace(task=task), load_tiers(Path("home")), Settings(most_loss=MOST_LOST))
    without = plan.alternatives.get("without early exits", plan.best)
    compare("CNN on MNIST, `home`, early exits", plan, {"without early exits": without}, 1.5)


def search() -> None:
    """Time the search for ResNet-18's tiers."""
    data = Data(torch.zeros(2, 3, 224, 224), torch.arange(2))
    task = Task(resnet18, functional.cross_entropy, data, data)
    units, tiers = split_into_units(Final(resnet18().eval(), task, Path(), None)), load_tiers(Path("home"))
    works, began = units.unit_costs(timed=False), time.process_time()
    for name in (None, "bf16", "int8"):
        sent = [sent_bytes(build_activation_exchange(name), each) for each in units.shapes[:-1]]
        Costs(tiers, [[work] for work in works], sent, [Work(0.0)] * len(sent), [1.0] * len(sent)).best("latency")
    taken = time.process_time() - began
    figure("ResNet-18: processor seconds of the search", taken, 0.5, at_least=False, units=len(works))


def main() -> None:
    """Print the figures of all three questions."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    quick = parser.parse_args().quick
    torch.set_num_threads(1)
    folder = data_folder()
    search()
    if folder is None or not (folder / "mnist").is_dir():
        skip("QUORATE_DATA names no folder with mnist/")
    early_exit(folder, *((60, 2_000) if quick else (1200, 60_000)))
    if not quick:
        cut(folder)


if __name__ == "__main__":
    run(main)
