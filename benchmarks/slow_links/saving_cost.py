"""What evaluations and checkpoints cost a `Trainer` on a slow link: memory, bytes and time, beside one machine's.

Reading: Real processes train a GPT-2 of 124 million weights with AdamW and `"auto"`, on emulated links of 4 bits for
each weight and step, with a round trip of 20 ms. The steps are padded, so that the cores don't limit them. A *pause* is
an evaluation followed by a checkpoint. Memory is the largest peak of any process. The bytes are all that a process
sends during a pause, once the training's rounds have left the link; one compressed exchange sends each weight
once with `int2`. Times are those of 80 steps, so the pauses are unusually frequent.
With `split_work`, the steps take less time, but the pauses don't.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import torch

from benchmarks.support import labs, rented_lab
from benchmarks.support.figures import figure, run

BITS = 4
INT2_BYTES = 0.266  # for each weight, with the scales of its block
PAUSES = 10
HEARTBEATS = 100_000  # bytes; an idle link carries fewer in the time of a step
TOKENS = 8  # of a batch; the padding stands for the rest


class Job(NamedTuple):
    """One run. A single worker trains without Quorate.

    Args:
        seconds: The time to which a forward pass is padded.
        rest: The time of the rest of a step on one machine.
    """

    workers: int
    steps: int
    pauses: int
    seconds: float
    rest: float = 0.0
    splits_work: bool = False
    is_small: bool = False
    counts_bytes: bool = False


def make_model(is_small: bool) -> torch.nn.Module:
    """Return GPT-2 with random weights."""
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(n_layer=2, n_embd=96, n_positions=TOKENS) if is_small else GPT2Config())


def take_peak() -> int:
    """Return the process's peak of resident bytes since the last call."""
    kilobytes = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]
    Path("/proc/self/clear_refs").write_text("5")
    return 1024 * int(kilobytes)


def wait_for_idle_link(seconds: float) -> None:
    """Wait until the rounds in transit have left, which the training sends with or without a pause."""
    sent = -HEARTBEATS
    while (now := labs.sent_on_the_wire() or 0) - sent >= HEARTBEATS:
        sent = now
        time.sleep(seconds)


def make_watch(job: Job) -> Any:
    """Return a callback that pads the steps, and measures them and the pauses between them."""
    from transformers import TrainerCallback

    class Watch(TrainerCallback):
        def __init__(self) -> None:
            self.found: dict[str, Any] = {"training": [], "pause": [], "bytes": [], "pause_seconds": [], "made": 0}
            self.pause: tuple[float, int] | None = None

        def end_pause(self) -> None:
            if self.pause is not None:
                self.found["pause"].append(take_peak())
                self.found["pause_seconds"].append(time.perf_counter() - self.pause[0])
                self.found["bytes"].append((labs.sent_on_the_wire() or 0) - self.pause[1])
            self.pause = None

        def on_train_begin(self, *_: Any, **__: Any) -> None:
            self.began = time.perf_counter()

        def on_step_begin(self, *_: Any, **__: Any) -> None:
            self.end_pause()
            self.due = time.perf_counter() + job.seconds

        def pad(self, *_: Any) -> None:
            self.found["made"] += 1  # a repeated step runs no model
            time.sleep(max(0.0, self.due - time.perf_counter()))

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            self.found["training"].append(take_peak())
            if control.should_save and job.counts_bytes:
                wait_for_idle_link(job.seconds)
            if control.should_save:
                self.pause = (time.perf_counter(), labs.sent_on_the_wire() or 0)

        def on_train_end(self, *_: Any, **__: Any) -> None:
            self.end_pause()
            self.found["seconds"] = time.perf_counter() - self.began

    return Watch()


def work(job: Job, folder: Path) -> None:
    """Train as one rank, and print its measurements."""
    from transformers import Trainer, TrainingArguments

    from quorate.integrations.transformers import distribute

    model = make_model(job.is_small)
    rows = torch.randint(model.config.vocab_size, (job.steps * job.workers, TOKENS))
    samples = [{"input_ids": each, "labels": each} for each in rows]
    strategy = "steps" if job.pauses else "no"
    period = job.steps // max(1, job.pauses)
    arguments = TrainingArguments(
        folder,
        max_steps=job.steps,
        per_device_train_batch_size=1,
        per_device_eval_batch_size=1,
        optim="adamw_torch_fused",
        eval_strategy=strategy,
        save_strategy=strategy,
        eval_steps=period,
        save_steps=period,
        save_total_limit=1,
        average_tokens_across_devices=False,
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    watch = make_watch(job)
    model.register_forward_hook(lambda module, *_: watch.pad() if module.training else None)
    trainer = Trainer(model, arguments, train_dataset=samples, eval_dataset=samples[:12], callbacks=[watch])
    if job.workers > 1:
        distribute(trainer, "auto", split_work=job.splits_work)
    with redirect_stdout(None):  # the trainer's logs are no JSON
        trainer.train()
    print(json.dumps(watch.found), flush=True)


def measure(job: Job, weights: int, netlab: str) -> list[dict[str, Any]]:
    """Return the measurements of each rank."""
    rate = round(BITS * weights / (job.seconds + job.rest) / 1e6)
    link = labs.Link(f"{rate}mbit", "10ms", rate * 1e6 / 8, 1e-2, "") if job.workers > 1 else None
    with tempfile.TemporaryDirectory() as folder:
        words = [json.dumps(job, separators=(",", ":")), folder]
        return labs.run(__file__, words, size=job.workers, link=link, netlab=netlab, timeout=1500)


def report_memory(workers: int, ranks: list[dict[str, Any]], weights: int) -> float:
    """Record the memory and the bytes of the pauses before the last step; return their peak."""
    training = max(max(each["training"][1:-1]) for each in ranks)
    pause = max(max(each["pause"][:-1]) for each in ranks)
    exchange = INT2_BYTES * weights * 2 * (workers - 1) / workers
    sent = max(max(each["bytes"][:-1]) for each in ranks)
    row = {"table": "workers", "row": str(workers)}
    figure(f"{workers}: peak in training", training / 1e9, unit="GB", column="peak in training", **row)
    figure(f"{workers}: peak in a pause", pause / 1e9, unit="GB", column="peak in a pause", **row)
    above = (pause - training) / (4 * weights)
    figure(f"{workers}: more memory", above, 1, at_least=False, column="difference, in float32 models", **row)
    figure(f"{workers}: bytes", sent / exchange, 1, at_least=False, column="bytes, in compressed exchanges", **row)
    return pause


def report_times(label: str, job: Job, weights: int, netlab: str, alone: float | None = None) -> float:
    """Record the time with pauses over that without any, and return that ratio."""
    (plain, *_), (paused, *_) = (measure(job._replace(pauses=each), weights, netlab) for each in (0, PAUSES))
    row = {"table": "run", "row": label}
    ratio = paused["seconds"] / plain["seconds"]
    figure(f"{label}: without pauses", plain["seconds"], unit="s", column="without pauses", made=plain["made"], **row)
    figure(f"{label}: with pauses", paused["seconds"], unit="s", column="with ten", made=paused["made"], **row)
    figure(f"{label}: a pause", sum(paused["pause_seconds"]) / PAUSES, unit="s", column="one pause", **row)
    figure(f"{label}: ratio", ratio, column="ratio", **row)
    if alone is not None:
        figure(f"{label}: over one machine's", ratio / alone, 1.05, at_least=False, column="over one machine's", **row)
    return ratio


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a model of 5 million weights, and short steps")
    parser.add_argument("--only", choices=("memory", "time"), help="memory needs 20 GB")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(Job(*json.loads(options.worker[0])), Path(options.worker[1]))
        return
    netlab = rented_lab.require_lab(options.netlab)
    with torch.device("meta"):
        weights = sum(each.numel() for each in make_model(options.quick).parameters())
    scale = 0.1 if options.quick else 1.0
    trial = Job(1, 10, 0, scale, is_small=options.quick)
    rest = measure(trial, weights, netlab)[0]["seconds"] / trial.steps - scale
    if options.only != "time":
        peaks = []
        for workers in (2, 6):
            job = Job(workers, 18, 3, 4.0 * scale, rest, is_small=options.quick, counts_bytes=True)
            with mock.patch.dict(os.environ, MALLOC_MMAP_THRESHOLD_="65536"):  # glibc would keep freed memory
                peaks.append(report_memory(workers, measure(job, weights, netlab), weights))
        figure("peak of 6 over that of 2", peaks[1] / peaks[0], 1.1, at_least=False)
    if options.only != "memory":
        job = Job(2, 80, 0, scale, rest, is_small=options.quick)
        alone = report_times("one machine", job._replace(workers=1), weights, netlab)
        report_times("two workers", job, weights, netlab, alone)
        report_times("two workers with `split_work`", job._replace(splits_work=True), weights, netlab, alone)


if __name__ == "__main__":
    run(main)
