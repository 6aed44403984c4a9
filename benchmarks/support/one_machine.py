"""One machine's training of a small task, as the yardstick for many; and the script that many machines run."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

import quorate
from benchmarks.support.paths import python_command
from benchmarks.support.small_gpt import find_factor
from benchmarks.support.small_tasks import TASKS, compute_loss

STEP_SECONDS = 0.25
_SAVE_STEPS = 100
_VALIDATED = 500  # samples at most, during the training
_LENGTHS = (1, 2, 3, 4, 6, 8, 12, 16)  # of one machine's runs, relative to those of many
_TUNED = 3  # the length on which its rate is tuned
_IDEAL_RATES = (1, 2, 4)  # times that rate


class Job(NamedTuple):
    """One training.

    Args:
        way: "group", "federation", "torchft" or "hivemind"; or "alone", in which one process computes all batches,
            and does not sleep.
        peer: The settings of torchft or hivemind.
    """

    task: str
    steps: int
    seed: int
    rate: float
    way: str = "alone"
    workers: int = 1
    peer: Sequence[float] = ()


def work(job: Job) -> None:
    """Train as one machine, and print JSON lines with the times and the loss."""
    torch.set_num_threads(1)
    task = TASKS[job.task]
    (inputs, targets), held_out = task.load()
    torch.manual_seed(job.seed)
    model = task.build()
    optimizer = task.make_optimizer(model, job.rate)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: find_factor(step, job.steps))
    rank = int(os.environ.get("WORKER", os.environ.get("RANK", 0)))
    batch, seconds = task.batch, STEP_SECONDS
    context: Any = nullcontext()
    update = optimizer.step
    if job.way == "alone":
        batch, seconds = task.batch * job.workers, 0.0
    elif job.way == "group":
        dist.init_process_group("gloo")
        dist.barrier()
        context = quorate.distributed(model, optimizer, "auto")
    elif job.way == "torchft":
        dist.init_process_group("gloo")
        context = _stream_by_torchft(model, optimizer, *job.peer)
    elif job.way == "hivemind":
        from benchmarks.peers.hivemind_local_steps import make_optimizer

        dist.init_process_group("gloo")
        update = make_optimizer(optimizer, *job.peer).step
        dist.barrier()
    else:
        settings = {"federation": os.environ["INVITATION"], "steps": job.steps, "workers": job.workers}
        context = quorate.distributed(model, optimizer, "auto", **settings)

    @torch.no_grad()
    def validate(count: int | None = None) -> float:
        model.eval()
        loss = float(compute_loss(model(held_out[0][:count]), held_out[1][:count]))
        model.train()
        return loss

    torch.manual_seed(1000 * job.seed + 100 + rank)
    _print_line({"began": time.time()})
    with context as loop, tempfile.TemporaryDirectory() as folder:
        for step in range(1, job.steps + 1):
            mark = time.thread_time()
            optimizer.zero_grad()
            rows = torch.randint(len(inputs), (batch,))
            loss = compute_loss(model(inputs[rows]), targets[rows])
            # The backward pass takes twice as long as the forward pass.
            time.sleep(max(0.0, seconds - 3 * (time.thread_time() - mark)))
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            update()
            schedule.step()
            if loop is not None and rank == 0 and step % _SAVE_STEPS == 0:
                with loop.common():
                    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
                    torch.save(state | {"loss": validate(_VALIDATED)}, Path(folder, "checkpoint.pt"))
    ended = time.time()
    _print_line({"loss": validate(), "ended": ended, "rank": rank})
    if job.peer:
        dist.barrier()
        os._exit(0)  # the threads of either peer would keep the process alive


def _stream_by_torchft(model: nn.Module, optimizer: torch.optim.Optimizer, fragments: int, *settings: Any) -> Any:
    """Return the context of torchft, with fragments of about equal sizes."""
    from benchmarks.peers.torchft_peer import stream_diloco

    parts = [nn.ParameterList() for _ in range(fragments)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(parts, key=lambda part: sum(map(torch.numel, part))).append(parameter)
    dist.barrier()
    return stream_diloco(parts, optimizer, *settings)


def _print_line(value: dict[str, float]) -> None:
    print(json.dumps(value) + "\n", end="", flush=True)  # in one write, since ranks share the output


def _name(job: Job) -> str:
    return f"{job.task} {job.steps} {job.seed} {job.rate} {job.workers}"


class OneMachine:
    """Runs one machine as far as it is needed, two runs at a time, and tells the time in which it reaches a loss.

    Args:
        steps: Those of the many machines.
        path: A file that keeps the losses, if any.
    """

    def __init__(self, steps: int, path: Path | None) -> None:
        self._steps = steps
        self._path = path
        self._losses = json.loads(path.read_text()) if path is not None and path.exists() else {}

    def _run(self, jobs: Sequence[Job]) -> list[float]:
        def train(job: Job) -> None:
            if _name(job) not in self._losses:
                output = subprocess.check_output([*python_command(__file__), json.dumps(job)])
                self._losses[_name(job)] = json.loads(output.splitlines()[-1])["loss"]

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(train, jobs))
        if self._path is not None:
            self._path.write_text(json.dumps(self._losses))
        return [self._losses[_name(each)] for each in jobs]

    def _choose(self, jobs: Sequence[Job]) -> Job:
        losses = self._run(jobs)
        return jobs[losses.index(min(losses))]

    def find_rate(self, task: str) -> float:
        """Return one machine's best rate."""
        TASKS[task].build()  # so that no two processes pretrain
        return self._choose([Job(task, _TUNED * self._steps, 0, each) for each in TASKS[task].rates]).rate

    def find_seconds(self, jobs: Sequence[Job], losses: Sequence[float]) -> list[float]:
        """Return one machine's time to each loss, with the task, seed and rate of a job.

        The loss is taken to be linear in the logarithm of the steps between two runs.
        """
        curves: list[list[tuple[int, float]]] = [[] for _ in jobs]
        for steps in (each * self._steps for each in _LENGTHS):
            behind = [number for number, each in enumerate(curves) if len(each) < 2 or each[-1][1] > losses[number]]
            runs = [Job(jobs[each].task, steps, jobs[each].seed, jobs[each].rate) for each in behind]
            for number, loss in zip(behind, self._run(runs), strict=True):
                curves[number].append((steps, loss))
        seconds = []
        for (*_, (fewer, above), (more, below)), loss in zip(curves, losses, strict=True):
            share = min(1.0, (above - loss) / (above - below))  # nothing is claimed beyond the longest run
            seconds.append(STEP_SECONDS * fewer * (more / fewer) ** share)
        return seconds

    def find_ideal_gains(self, jobs: Sequence[Job]) -> list[float]:
        """Return the gains of one process that computes all workers' batches in the time of one, at its best rate."""
        alone = [Job(each.task, each.steps, each.seed, each.rate, workers=each.workers) for each in jobs]
        rate = self._choose([alone[0]._replace(rate=factor * alone[0].rate) for factor in _IDEAL_RATES]).rate
        losses = self._run([each._replace(rate=rate) for each in alone])
        return [each / (STEP_SECONDS * self._steps) for each in self.find_seconds(jobs, losses)]


if __name__ == "__main__":
    work(Job(*json.loads(sys.argv[-1])))
