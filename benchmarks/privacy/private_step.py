"""The time and the memory of a party's step with `privacy=`, against Opacus on the same rows.

Reading: A step loads a Poisson sample, computes the clipped sum, adds noise, and runs SGD; nothing is sent. Each tool
has a process of its own with one thread, and they take turns. The time is the median of the steps after the first. The
memory is the process's peak, as a whole and above what it had before. Opacus takes its noise from PyTorch's generator,
and Quorate from a cryptographic one. Opacus has two modes: "hooks" keeps each row's gradient, and ghost clipping makes
a second backward pass. "Two plain passes" are a forward pass without gradients, and a step without clipping or noise,
both on the whole batch. Quorate does at least their arithmetic, since the script needs its own outputs. It can still
be faster on large batches, since a few people at a time stay in the cache.

The MLP has the layers 784, 256, 256 and 10. The CNN is that of Opacus's example for MNIST. The transformer is a
`LlamaForSequenceClassification` with 2 layers of width 128, texts of 32 tokens, and LoRA of rank 8 on two projections.
"""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import Any

import psutil
import torch
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.support.figures import figure, run
from quorate.loops.privacy.batches import Sampler
from quorate.loops.privacy.gradients.clipped_sum import ClippedSum
from quorate.loops.privacy.noise import draw_noise

_ROWS = 10_240
_TOOLS = ("quorate", "hooks", "ghost", "least")
_GOAL = 1.2


class Classifier(nn.Module):
    def __init__(self) -> None:
        from peft import LoraConfig, get_peft_model
        from transformers import LlamaConfig, LlamaForSequenceClassification

        super().__init__()
        sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
        base = LlamaForSequenceClassification(LlamaConfig(vocab_size=1000, num_labels=10, pad_token_id=0, **sizes))
        self.inner = get_peft_model(base, LoraConfig(r=8, target_modules=["q_proj", "v_proj"]))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.inner(input_ids=tokens, use_cache=False).logits


def make_mlp() -> tuple[nn.Module, torch.Tensor]:
    layers = [nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10)]
    return nn.Sequential(*layers), torch.randn(_ROWS, 784)


def make_cnn() -> tuple[nn.Module, torch.Tensor]:
    first = [nn.Conv2d(1, 16, 8, 2, padding=3), nn.ReLU(), nn.MaxPool2d(2, 1)]
    second = [nn.Conv2d(16, 32, 4, 2), nn.ReLU(), nn.MaxPool2d(2, 1)]
    head = [nn.Flatten(), nn.Linear(512, 32), nn.ReLU(), nn.Linear(32, 10)]
    return nn.Sequential(*first, *second, *head), torch.randn(_ROWS, 1, 28, 28)


def make_transformer() -> tuple[nn.Module, torch.Tensor]:
    return Classifier(), torch.randint(1, 1000, (_ROWS, 32))


_MODELS = {"MLP": make_mlp, "CNN": make_cnn, "transformer with LoRA": make_transformer}


def step_with_quorate(model: nn.Module, optimizer: Any, loader: DataLoader[Any]) -> Iterator[None]:
    trained = optimizer.param_groups[0]["params"]
    size = loader.batch_size or 1
    criterion = nn.CrossEntropyLoss()
    with ExitStack() as stack:
        clipped = ClippedSum(trained, 1.0, False, stack)
        batches = Sampler(range(_ROWS), clipped).draw(loader, size / _ROWS)
        while True:
            with clipped.pause():
                batch = next(batches)
            clipped.begin(batch)
            x, y = batch.shown
            optimizer.zero_grad()
            criterion(model(x), y).backward()
            total = clipped.take()
            total.add_(torch.from_numpy(draw_noise(len(total), 1.0))).div_(size)
            for each, part in zip(trained, total.split([each.numel() for each in trained]), strict=True):
                each.grad.copy_(part.view_as(each))
            optimizer.step()
            yield


def step_with_opacus(mode: str, model: nn.Module, optimizer: Any, loader: DataLoader[Any]) -> Iterator[None]:
    criterion = nn.CrossEntropyLoss()
    private = {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "criterion": criterion, "grad_sample_mode": mode}
    model, optimizer, *rest, loader = PrivacyEngine().make_private(
        module=model, optimizer=optimizer, data_loader=loader, **private
    )
    criterion = rest[0] if rest else criterion
    while True:
        for x, y in loader:
            optimizer.zero_grad()
            criterion(model(x), y).backward()
            optimizer.step()
            yield


def step_plainly(model: nn.Module, optimizer: Any, loader: DataLoader[Any]) -> Iterator[None]:
    while True:
        for x, y in loader:
            with torch.no_grad():
                model(x)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            yield


def serve(tool: str, make: Callable[[], Any], size: int, connection: Any) -> None:
    """Make a step for each request, and answer with its seconds, the peak's bytes, and those before the first step."""
    torch.manual_seed(0)
    model, x = make()
    loader = DataLoader(TensorDataset(x, torch.randint(10, (_ROWS,))), size)
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 0.01)
    arguments = (model.train(), optimizer, loader)
    steps = {"quorate": step_with_quorate, "least": step_plainly}.get(tool, partial(step_with_opacus, tool))(*arguments)
    before = psutil.Process().memory_info().rss
    while connection.recv():
        began = time.process_time()
        next(steps)
        seconds = time.process_time() - began
        connection.send((seconds, 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, before))


def compare(name: str, size: int, seconds: float) -> None:
    context = multiprocessing.get_context("fork")
    connections = {}
    for tool in _TOOLS:
        connections[tool], other = context.Pipe()
        context.Process(target=serve, args=(tool, _MODELS[name], size, other), daemon=True).start()
    found: dict[str, list[tuple[float, int, int]]] = {tool: [] for tool in _TOOLS}
    while len(found["quorate"]) < 4 or sum(each for steps in found.values() for each, *_ in steps[1:]) < seconds:
        for tool, connection in connections.items():
            connection.send(True)
            found[tool].append(connection.recv())
    for connection in connections.values():
        connection.send(False)
    times = {tool: median(each for each, *_ in steps[1:]) for tool, steps in found.items()}
    peaks = {tool: steps[-1][1] for tool, steps in found.items()}
    rises = {tool: steps[-1][1] - steps[-1][2] for tool, steps in found.items()}
    row = f"{name}, {size:,} rows"
    fastest = min(times["hooks"], times["ghost"])
    ratios = {
        "time, over Opacus's faster mode": (times["quorate"] / fastest, times),
        "peak memory, over ghost clipping": (peaks["quorate"] / peaks["ghost"], peaks),
        "its rise, over ghost clipping": (rises["quorate"] / rises["ghost"], rises),
    }
    for column, (ratio, values) in ratios.items():
        figure(f"{row}: {column}", ratio, _GOAL, at_least=False, table="a step", row=row, column=column, **values)
    column = "two plain passes, over Opacus"
    figure(f"{row}: {column}", times["least"] / fastest, None, table="a step", row=row, column=column)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a few small steps of the MLP")
    parser.add_argument("--case", nargs="+", choices=[each.split()[0] for each in _MODELS], default=())
    parser.add_argument("--sizes", nargs="+", type=int, default=(256, 2560))
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Secure RNG|Full backward hook")
    if options.quick:
        compare("MLP", 32, 0.0)
        return
    for name in _MODELS:
        for size in options.sizes if not options.case or name.split()[0] in options.case else ():
            compare(name, size, 3.0)


if __name__ == "__main__":
    run(main)
