"""Time and memory that `quorate.distributed` adds to a transformer's training.

Two processes with one thread each train with fused AdamW and clipping. Batches of 128 tokens make the overhead visible,
as a fast GPU would. Each way runs in new processes, in turn; the order alternates. The first three steps are not timed.
Local steps have a period of 8. In the plain loop, DDP has `gradient_as_bucket_view`; under `Trainer`, its defaults.

Reading: Two processes train a transformer, on loopback or an emulated link. Each way runs five times, except at 100
Mbit/s, where it runs once.

The first table divides Quorate's steps per second by those of PyTorch's counterpart, so Quorate is faster above 1. The
second shows the peak memory above that of a process that trains alone, in multiples of the model's size.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import resource
import tempfile
import time
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

from benchmarks.support import labs, network
from benchmarks.support.figures import figure, quartiles, run

PERIOD = 8
WARM_UP = 3
ALONE = "alone"
DDP = "DDP"
AVERAGER = "`PeriodicModelAverager`"
PROGRAMS: dict[str, dict[str, Any]] = {
    "`synchronous_sgd`": {"program": "synchronous_sgd"},
    "`local_sgd`": {"program": "local_sgd", "period": PERIOD},
    "`diloco` with `int8`": {"program": "diloco", "period": PERIOD, "codec": "int8"},
    "`auto`": {"program": "auto"},
}
SYNCHRONOUS, LOCAL, DILOCO, AUTO = PROGRAMS
WAYS = (ALONE, DDP, SYNCHRONOUS, AVERAGER, LOCAL, DILOCO, AUTO)
MEMORY_GOALS = {SYNCHRONOUS: 1.2, LOCAL: 1.2, DILOCO: 3.5, AUTO: 4.0}
SCRIPTS = {"loop": "plain loop, 25 million parameters", "trainer": "`Trainer`, distilgpt2"}


def train_in_loop(way: str, steps: int) -> tuple[nn.Module, list[float]]:
    """Train an encoder on random bytes; return it and the time at the end of each step."""
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(d_model=512, nhead=8, dropout=0.0, batch_first=True)
    model = nn.Sequential(nn.Embedding(256, 512), nn.TransformerEncoder(layer, num_layers=8), nn.Linear(512, 256))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    batches = torch.randint(256, (steps, 2, 65), generator=torch.Generator().manual_seed(dist.get_rank()))
    called: nn.Module = model
    ends = []
    with contextlib.ExitStack() as stack:
        if way == DDP:
            called = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        elif way == AVERAGER:
            averager = PeriodicModelAverager(PERIOD)
            optimizer.register_step_post_hook(lambda *_: averager.average_parameters(model.parameters()))
        elif way in PROGRAMS:
            import quorate

            stack.enter_context(quorate.distributed(model, optimizer, **PROGRAMS[way]))
        for tokens in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(called(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            ends.append(time.perf_counter())
    return model, ends


def train_by_trainer(way: str, steps: int) -> tuple[nn.Module, list[float]]:
    """Fine-tune distilgpt2 on random tokens; return it and the time at the end of each step."""
    from transformers import AutoModelForCausalLM, PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    os.environ.setdefault("LOCAL_RANK", os.environ["RANK"])
    if way == ALONE:
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
            del os.environ[name]
    model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    texts = torch.randint(50_000, (4 * steps, 64), generator=torch.Generator().manual_seed(0))
    ends = []

    class Steps(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            if way == AVERAGER:
                self.averager = PeriodicModelAverager(PERIOD)
                stack.enter_context(trainer.model_wrapped.no_sync())

        def on_optimizer_step(self, *_: Any, **__: Any) -> None:
            if way == AVERAGER:
                self.averager.average_parameters(model.parameters())

        def on_step_end(self, *_: Any, **__: Any) -> None:
            ends.append(time.perf_counter())

    with contextlib.ExitStack() as stack:
        arguments = TrainingArguments(
            stack.enter_context(tempfile.TemporaryDirectory()),
            max_steps=steps,
            per_device_train_batch_size=2,
            use_cpu=True,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
        )
        data = [{"input_ids": each, "labels": each} for each in texts]
        trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Steps()])
        trainer.remove_callback(PrinterCallback)
        if way in PROGRAMS:
            from quorate.integrations.transformers import distribute

            distribute(trainer, **PROGRAMS[way])
        trainer.train()
    return model, ends


def work(script: str, way: str, steps: int) -> None:
    """Train as one rank; rank 0 prints a JSON line."""
    is_first = os.environ["RANK"] == "0"
    train = {"loop": train_in_loop, "trainer": train_by_trainer}[script]
    model, ends = train(way, WARM_UP + steps)
    peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    size = sum(each.nbytes for each in model.parameters())
    if is_first:
        print(json.dumps({"seconds": (ends[-1] - ends[WARM_UP - 1]) / steps, "memory": peak / size}), flush=True)
    if dist.is_initialized():
        dist.barrier()
    os._exit(0)  # gloo may abort if DDP's objects outlive their group


def measure(
    script: str, ways: tuple[str, ...], steps: int, runs: int, size: int = 2, **lab: Any
) -> dict[str, list[Any]]:
    """Return the results of each way's runs."""
    results: dict[str, list[Any]] = {way: [] for way in ways}
    for _ in range(runs):
        for way in ways:
            results[way] += labs.run(__file__, [script, WAYS.index(way), steps], size=size, **lab)
        ways = ways[::-1]
    return results


def report_speed(script: str, results: dict[str, list[Any]], ours: str, peer: str, where: str, goal: float) -> None:
    """Record our steps per second relative to a peer's."""
    seconds = {way: [each["seconds"] for each in results[way]] for way in (ours, peer)}
    low, middle, high = quartiles([other / own for own, other in zip(seconds[ours], seconds[peer], strict=True)])
    row = f"{ours} over {peer}, {labs.label(where)}"
    place = {"table": "steps/s", "row": row, "column": SCRIPTS[script]}
    figure(f"{script}: {row}", middle, goal, quartiles=[low, high], seconds=seconds, **place)


def report_memory(script: str, results: dict[str, list[Any]], alone: float, where: str) -> None:
    """Record each way's peak memory above that of a process alone."""
    for way, runs in results.items():
        extra = median(each["memory"] for each in runs) - alone
        row = f"{way}, {labs.label(where)}"
        place = {"table": "extra memory, in copies of the model", "row": row, "column": SCRIPTS[script]}
        figure(f"{script}: memory of {row}", extra, MEMORY_GOALS.get(way), at_least=False, **place)


def report_auto(script: str, runs: int, netlab: str | None) -> None:
    """Record the speed of `auto` on a fast link, and its memory on a slow one, where three workers scatter."""
    results = measure(script, (ALONE, DDP, AUTO), 3 * PERIOD, runs)
    alone = median(each["memory"] for each in results[ALONE])
    report_speed(script, results, AUTO, DDP, "loopback", 1.0)
    for name in labs.available(["100mbit/1ms"], netlab):
        lab = {"link": labs.NETWORKS[name], "netlab": netlab}
        report_memory(script, measure(script, (AUTO,), 5 * PERIOD, 1, size=3, **lab), alone, name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one run of each way")
    parser.add_argument("--script", choices=SCRIPTS, default="loop", help="what trains the model")
    parser.add_argument("--auto", action="store_true", help="`auto` alone, for more steps, and on a slow link, too")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        script, way, steps = options.worker
        work(script, WAYS[int(way)], int(steps))
    script = options.script
    runs = 1 if options.quick else 5
    netlab = options.netlab or network.command()
    if options.auto:
        report_auto(script, runs, netlab)
        return
    results = measure(script, WAYS, PERIOD, runs)
    alone = median(each["memory"] for each in results.pop(ALONE))
    report_speed(script, results, SYNCHRONOUS, DDP, "loopback", 1.05)
    report_speed(script, results, LOCAL, AVERAGER, "loopback", 1.0)
    report_memory(script, results, alone, "loopback")
    for name in labs.available(["1gbit/0.1ms"], netlab):
        results = measure(script, (DDP, SYNCHRONOUS), 3, runs, link=labs.NETWORKS[name], netlab=netlab)
        report_speed(script, results, SYNCHRONOUS, DDP, name, 1.0)
        report_memory(script, results, alone, name)


if __name__ == "__main__":
    run(main)
