"""Pipeline parallelism compared with `torch.distributed.pipelining`.

The program `pipeline` and `torch.distributed.pipelining` train the same model on two processes of one torch thread, the
latter over gloo, on the same batches in 8 micro-batches, with AdamW, in turns. Measured are the medians over the pairs
of our steps/s over torch's, of processor time per step, and of peak memory over that at the start, each with quartiles;
and whether both end with the same bits.

Models: 8 layers of 1024 or 2560 with batches of 128; a transformer of 4 layers of 256 with batches of 16 x 64 tokens.
Twelve minutes on two idle cores; `--quick` has one model, one schedule and two pairs.

Reading: Two processes train the same model with Quorate's `pipeline` and with `torch.distributed.pipelining`, and both
end with bitwise equal parameters. Each cell divides Quorate's value by PyTorch's. 1F1B is the schedule that alternates
one forward and one backward pass.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support.figures import figure, quartiles
from benchmarks.support.figures import run as run_benchmark
from benchmarks.support.paths import python_command
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.engines import NullRecorder
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.exchange.exchange import Exchange
from quorate.programs.pipeline import pipeline
from quorate.programs.schedules.gpipe import gpipe
from quorate.programs.schedules.one_f_one_b import one_f_one_b
from quorate.programs.schedules.zbv import zbv
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.tasks.units import Units
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.divided_training import DividedTraining

MICRO_BATCHES, WARM_UP, STEPS, LR = 8, 3, 16, 1e-3
WIDTH, TOKENS, LENGTH = 256, 256, 64
BATCHES = {"mlp": 128, "wide": 128, "transformer": 16}
WIDTHS = {"mlp": 1024, "wide": 2560}
TITLES = {
    "mlp": "MLP, 8 layers of 1024",
    "wide": "MLP, 8 layers of 2560",
    "transformer": "transformer, 4 layers of 256",
}
_HALVES = {"mlp": 4, "wide": 4, "transformer": 3}  # units of the first half
SCHEDULES = {"gpipe": (gpipe, "GPipe"), "one_f_one_b": (one_f_one_b, "1F1B"), "zbv": (zbv, "ZBVZeroBubble")}


class Embedding(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(TOKENS, WIDTH), nn.Embedding(LENGTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        return self.tokens(x) + self.places.weight[: x.shape[1]]


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norms = nn.ModuleList(nn.LayerNorm(WIDTH) for _ in range(2))
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        n, length, _ = x.shape
        q, k, v = self.qkv(self.norms[0](x)).view(n, length, 3, 4, WIDTH // 4).permute(2, 0, 3, 1, 4)
        found = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(found.transpose(1, 2).reshape(n, length, WIDTH))
        return x + self.down(functional.gelu(self.up(self.norms[1](x))))


def builders(model: str) -> dict[str, Callable[[], nn.Module]]:
    """Return the units of a model, of which each half, or quarter, takes as long as the others."""
    if model in WIDTHS:
        width = WIDTHS[model]
        layers = {f"layer{i}": lambda: nn.Sequential(nn.Linear(width, width), nn.ReLU()) for i in range(8)}
        return {**layers, "head": lambda: nn.Linear(width, 10)}
    blocks = {f"block{i}": Block for i in range(4)}
    return {"embedding": Embedding, **blocks, "norm": lambda: nn.LayerNorm(WIDTH), "head": _head}


def _head() -> nn.Module:
    return nn.Linear(WIDTH, TOKENS)


def loss(output: Tensor, y: Tensor) -> Tensor:
    return functional.cross_entropy(output.flatten(0, -2), y.flatten())


def task(model: str) -> Task:
    """Return a task with a batch for each step."""
    count, random = BATCHES[model] * (WARM_UP + STEPS), torch.Generator().manual_seed(0)
    if model in WIDTHS:
        data = Data(torch.randn(count, WIDTHS[model], generator=random), torch.randint(10, (count,), generator=random))
    else:
        text = torch.randint(TOKENS, (count, LENGTH + 1), generator=random)
        data = Data(text[:, :-1].contiguous(), text[:, 1:].contiguous())
    return Task(Units(builders(model)), loss, data, Data(data.x[:0], data.y[:0]))


class Clock(NullRecorder):
    """Notes when each step was done."""

    def __init__(self) -> None:
        self.times, self.cpu = list[float](), list[float]()

    def commit(self, *args: Any, **more: Any) -> None:
        self.note()

    def note(self) -> None:
        self.times.append(time.perf_counter())
        self.cpu.append(time.process_time())


def memory(field: str) -> float:
    """Return MB of this process: VmRSS now, VmHWM at most since the last reset."""
    return int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def ours(model: str, schedule: str, clock: Clock, store: dist.Store) -> list[Tensor]:
    training = DividedTraining(task(model), iid, 1, Rand(0))
    node = ProcessNode(recorder=clock, store=dist.PrefixStore("node", store), timeout=120)
    half = _HALVES[model]
    program = pipeline(
        node,
        training,
        Exchange(),
        optimizer=Optimizer("adamw", {"lr": LR}),
        steps=WARM_UP + STEPS,
        batch=BATCHES[model],
        micro_batches=MICRO_BATCHES,
        schedule=SCHEDULES[schedule][0],
        cut=lambda units, holders: _sizes(len(units), len(holders), half),
    )
    found = node.run(program)
    node.close()
    return list(found.layout.views(found.parameters).values())


def _sizes(units: int, parts: int, half: int) -> list[int]:
    """Return the numbers of units of two or four parts."""
    if parts == 2:
        return [half, units - half]
    first, second = half // 2 + half % 2, (units - half) // 2
    return [first, half - first, second, units - half - second]


def torchs(model: str, schedule: str, clock: Clock) -> list[Tensor]:
    from torch.distributed.pipelining import PipelineStage
    from torch.distributed.pipelining.schedules import PipelineScheduleSingle, get_schedule_class

    rank, made = dist.get_rank(), task(model)
    training = DividedTraining(made, iid, 1, Rand(0))
    kind = get_schedule_class(SCHEDULES[schedule][1])
    single = issubclass(kind, PipelineScheduleSingle)
    parts = 2 if single else 4
    mine = [rank] if single else [rank, 3 - rank]
    names = list(training.units)
    bounds = [0]
    for size in _sizes(len(names), parts, _HALVES[model]):
        bounds.append(bounds[-1] + size)
    units = [names[a:b] for a, b in pairwise(bounds)]
    chains = [nn.Sequential(*(training.build([name]).get_submodule(name) for name in units[part])) for part in mine]
    stages = [PipelineStage(chain, part, parts, torch.device("cpu")) for chain, part in zip(chains, mine, strict=True)]
    player = kind(stages[0] if single else stages, MICRO_BATCHES, loss_fn=loss)
    parameters = [each for chain in chains for each in chain.parameters()]
    optimizer = torch.optim.AdamW(parameters, lr=LR)
    for step in range(WARM_UP + STEPS):
        indices = training.batch(0, step, BATCHES[model]).indices
        optimizer.zero_grad()
        losses = list[Tensor]()
        given = (made.train.x[indices],) if 0 in mine else ()
        more = {"target": made.train.y[indices], "losses": losses} if parts - 1 in mine else {}
        player.step(*given, **more)
        optimizer.step()
        if losses:
            torch.stack(losses).mean().item()
        clock.note()
    return [each.detach() for each in parameters]


def child(way: str, model: str, schedule: str) -> None:
    """Train as one of two ranks, and print what it took."""
    import torch.distributed.pipelining

    torch.set_num_threads(1)
    rank, store = int(os.environ["RANK"]), dist.FileStore(os.environ["STORE"], 2)
    join(rank, 2, store, "127.0.0.1", "cpu", 120)
    Path("/proc/self/clear_refs").write_text("5")
    before, clock = memory("VmRSS"), Clock()
    parameters = ours(model, schedule, clock, store) if way == "ours" else torchs(model, schedule, clock)
    seconds = median(b - a for a, b in pairwise(clock.times[WARM_UP - 1 :]))
    cpu = (clock.cpu[-1] - clock.cpu[WARM_UP - 1]) / STEPS
    digest = hashlib.sha256(b"".join(each.contiguous().numpy().tobytes() for each in parameters)).hexdigest()
    print(
        json.dumps({"seconds": seconds, "cpu": cpu, "memory": memory("VmHWM") - before, "digest": digest}), flush=True
    )
    os._exit(0)  # gloo's threads may abort at exit


def run(way: str, model: str, schedule: str) -> dict[str, Any]:
    """Train on two processes; return the time of a step, and sums of the others."""
    with tempfile.TemporaryDirectory() as folder:
        words = [*python_command(__file__), "--child", way, "--models", model, "--schedules", schedule]
        started = [
            subprocess.Popen(
                words,
                env=os.environ | {"RANK": str(rank), "STORE": f"{folder}/store", "GLOO_SOCKET_IFNAME": "lo"},
                stdout=subprocess.PIPE,
                text=True,
            )
            for rank in range(2)
        ]
        try:
            outputs = [process.communicate(timeout=300)[0] for process in started]
        finally:
            for process in started:  # none outlives this one
                process.kill()
    if not all(outputs):
        raise QuorateError(f"{way}, {model}, {schedule}: a process failed")
    ranks = [json.loads(output.splitlines()[-1]) for output in outputs]
    return {
        "seconds": max(each["seconds"] for each in ranks),
        "cpu": sum(each["cpu"] for each in ranks),
        "memory": max(each["memory"] for each in ranks),
        "digest": [each["digest"] for each in ranks],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", default=list(BATCHES))
    parser.add_argument("--schedules", nargs="+", help="default: all, and one for `wide`")
    parser.add_argument("--pairs", type=int, default=7)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.child:
        child(given.child, given.models[0], given.schedules[0])
    if given.quick:
        given.models, given.schedules, given.pairs = ["mlp"], ["one_f_one_b"], 2
    for model in given.models:
        for schedule in given.schedules or (["one_f_one_b"] if model == "wide" else SCHEDULES):
            compare(model, schedule, given.pairs)


def compare(model: str, schedule: str, turns: int) -> None:
    """Train in turns by both, and print the ratios."""
    pairs = [
        {way: run(way, model, schedule) for way in (("ours", "torch") if turn % 2 else ("torch", "ours"))}
        for turn in range(turns)
    ]
    same = all(pair["ours"]["digest"] == pair["torch"]["digest"] for pair in pairs)
    figure(f"{model}, {schedule}: same bits as torch's", float(same), 1.0)
    times = [round(1e3 * median(pair[way]["seconds"] for pair in pairs), 1) for way in ("ours", "torch")]
    row = f"{TITLES[model]}: {SCHEDULES[schedule][1].removesuffix('ZeroBubble')}"
    for name, key, best in (("steps/s", "seconds", 1), ("CPU time", "cpu", 0), ("peak memory", "memory", 0)):
        ratios = [pair["ours"][key] / pair["torch"][key] for pair in pairs]
        low, middle, high = quartiles([1 / each for each in ratios] if best else ratios)
        place = {"table": "Quorate / PyTorch", "row": row, "column": name}
        more = {"quartiles": [round(low, 3), round(high, 3)], "ms": times}
        what = f"{model}, {schedule}: {name}, Quorate / PyTorch"
        figure(what, round(middle, 3), 1.0, at_least=bool(best), **place, **more)


if __name__ == "__main__":
    run_benchmark(main)
