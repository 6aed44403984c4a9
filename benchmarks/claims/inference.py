"""The claim of split inference, on AlexNet's layers and the cluster `mobile`.

Latencies are forecasts from the tiers' speeds, as `quorate place` makes them. The baseline may encode its inputs with
the same codec, but not as JPEG. Only the last layer is trained, on enlarged digits.
"""

from __future__ import annotations

from pathlib import Path

import torch
from torch import nn
from torch.nn import functional

from benchmarks.claims.claim import FASTER, Evidence, Outcome, claim
from quorate.runs.final_model import Final
from quorate.runs.recipe.cluster_file import load_tiers
from quorate.serving.placement import exits
from quorate.serving.placement.planning import Settings, make_plan
from quorate.tasks import Data, Task
from quorate.tasks.digits import digits


def _build_alexnet() -> nn.Sequential:
    model = nn.Sequential(
        *(nn.Conv2d(3, 64, 11, stride=4, padding=2), nn.ReLU(), nn.MaxPool2d(3, 2)),
        *(nn.Conv2d(64, 192, 5, padding=2), nn.ReLU(), nn.MaxPool2d(3, 2)),
        *(nn.Conv2d(192, 384, 3, padding=1), nn.ReLU()),
        *(nn.Conv2d(384, 256, 3, padding=1), nn.ReLU()),
        *(nn.Conv2d(256, 256, 3, padding=1), nn.ReLU(), nn.MaxPool2d(3, 2), nn.Flatten()),
        *(nn.Linear(9216, 4096), nn.ReLU(), nn.Linear(4096, 4096), nn.ReLU(), nn.Linear(4096, 10)),
    )
    for layer in model:
        if isinstance(layer, nn.Conv2d):
            nn.init.kaiming_normal_(layer.weight)
    return model.eval()


def _enlarge(data: Data, count: int) -> Data:
    """Return the first digits as images (count, 3, 224, 224)."""
    images = functional.interpolate(data.x[:count].reshape(-1, 1, 8, 8), size=224, mode="bilinear")
    return Data(images.repeat(1, 3, 1, 1), data.y[:count])


def _train_last_layer(samples: int) -> Final:
    small = digits()
    task = Task(_build_alexnet, functional.cross_entropy, _enlarge(small.train, samples), _enlarge(small.test, samples))
    with torch.random.fork_rng(), torch.no_grad():
        torch.manual_seed(0)
        model = _build_alexnet()
        features = torch.cat([model[:-1](part) for part in task.train.x.split(50)])
    head = exits.train(features, task.train.y, 10)
    model[-1].load_state_dict({"weight": head.weight, "bias": head.bias})
    return Final(model, task, Path(), None)


def _forecast_speed_up(final: Final, codec: str | None) -> float:
    """Return the latency of the best single machine over that of the best placement."""
    plan = make_plan(final, load_tiers(Path("mobile")), Settings(codecs=(codec,), most_loss=0.005, early_exits=False))
    single = min(option.forecast.seconds for name, option in plan.alternatives.items() if name.startswith("all on"))
    return single / plan.best.forecast.seconds


@claim(
    "Distributed inference (Kang 2017)",
    "a split beats both device and cloud",
    "accuracy.papers",
    "No latency was measured. The figures are our planner's forecasts for AlexNet, from device speeds and a link of"
    " 5 Mbit/s that we chose. Most of the gain needs our `int8` codec, and the cloud's input is not"
    " compressed as JPEG.",
    Evidence.INSUFFICIENT,
)
def split_inference(quick: bool) -> Outcome:
    """A split that loses at most 0.5 points of accuracy is faster than the best single machine."""
    final = _train_last_layer(4 if quick else 200)
    plain = _forecast_speed_up(final, None)
    quantised = _forecast_speed_up(final, "int8")
    condition = "" if plain >= FASTER else "with `int8`"
    figures = {"forecast speed-up": f"{plain:.1f}x", "forecast speed-up with `int8`": f"{quantised:.1f}x"}
    return Outcome(figures, max(plain, quantised) >= FASTER, condition)


CLAIMS = (split_inference,)
