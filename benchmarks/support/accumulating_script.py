"""The training script of the accumulating workloads: on one machine, with Quorate, or with PyTorch's DDP."""

from __future__ import annotations

import contextlib
import itertools
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.utils.data import DataLoader, RandomSampler

import quorate
from benchmarks.support.ordinary_script import Loss
from benchmarks.support.ordinary_workloads import Workload
from benchmarks.support.padding import Padding
from quorate.exchange.coded.in_one_process import CodedMean

MICRO_BATCHES = 8
_WITH_DDP = ("ddp", "ddp_fp16", "powersgd", "hook")


def count_steps(kind: type[Workload], share: float = 1.0) -> tuple[int, int]:
    """Return the epochs and the steps of each, for a share of a workload's steps."""
    per_epoch = kind.rows // kind.batch
    epochs = kind.epochs if share > 1 / 2 else max(1, round(share * kind.epochs))
    return epochs, max(1, round(share * kind.epochs * per_epoch / epochs))


def list_trained(work: Workload) -> list[nn.Parameter]:
    """Return the parameters that are not frozen."""
    return [each for each in work.model.parameters() if each.requires_grad]


def has_trainer(work: Workload | type[Workload]) -> bool:
    """Return whether a workload's script uses a `Trainer` in place of a loop."""
    return hasattr(work, "make_trainer")


def _wrap_in_ddp(work: Workload, way: str, settings: Mapping[str, Any]) -> nn.Module:
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    else:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    buckets = {"bucket_cap_mb": 100} if way == "powersgd" else {}  # its hook needs a single one
    wrapped = nn.parallel.DistributedDataParallel(
        Loss(work), broadcast_buffers=False, init_sync=False, **buckets
    )  # the seeds are equal
    if way == "ddp_fp16":
        wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
    if way == "hook":
        wrapped.register_comm_hook(wrapped, quorate.ddp_hook())
    if way == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, settings["rank"], start_powerSGD_iter=2)
        if settings.get("only_timed"):  # its uncompressed first steps would take most of the time
            state.start_powerSGD_iter = 0
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return wrapped


class Script:
    """One process's training of a workload.

    Args:
        share: That of the workload's steps.
        rate: The factor of the learning rate.
        step: The seconds to which one machine's step is padded.
        stop: The number of steps after which the script ends early, if any. Until then, it looks like a whole run.
        begin: Called when the script is set up, just before its training.
    """

    def __init__(
        self,
        kind: type[Workload],
        share: float,
        rate: float,
        step: float,
        seed: int,
        stop: int | None,
        begin: Callable[[], object],
    ) -> None:
        torch.manual_seed(seed)
        self.work = work = kind()
        self.ends: list[float] = []
        """The time at which each step has ended."""
        work.optimizer.param_groups[0]["lr"] *= rate
        self._seed = seed
        self._stop = stop
        self._begin = begin
        self._epochs, per_epoch = count_steps(kind, share)
        self._steps = self._epochs * per_epoch
        order = torch.Generator().manual_seed(seed)
        sampler = RandomSampler(range(work.rows), num_samples=per_epoch * work.batch, generator=order)
        self._loader = DataLoader(range(work.rows), work.batch // MICRO_BATCHES, sampler=sampler)
        self._schedule = work.make_schedule(work.optimizer, self._steps)
        self._padding = Padding(work.model, step / MICRO_BATCHES)

    def train(self, way: str, settings: Mapping[str, Any]) -> None:
        """Train the model.

        Args:
            way: "alone" for the script on one machine, and "auto" or "federation" for the script with Quorate. The
                other ways use a plain loop, even if the script has a `Trainer`: "loop" on one machine, "coded" for
                coded gradients in one process, and DDP as "ddp", "ddp_fp16", "powersgd" or with Quorate's "hook".
            settings: The arguments of `quorate.distributed`, PowerSGD's `rank`, or the `workers` and `bits` of "coded".
        """
        arguments = None if way in ("alone", "loop") else {"program": "auto", **settings}
        if way == "federation":
            arguments |= {"federation": os.environ["INVITATION"], "workers": int(os.environ["WORKERS"])}
            arguments["steps"] = self._steps
        if way in _WITH_DDP:
            self._train_with_ddp(_wrap_in_ddp(self.work, way, settings))
        elif way == "coded":
            self._train_with_coded_means(**settings)
        elif has_trainer(self.work) and way != "loop":
            self._train_with_trainer(arguments)
        else:
            self._train_with_loop(arguments)

    def _step(self) -> None:
        if self.work.clip:
            nn.utils.clip_grad_norm_(self.work.model.parameters(), self.work.clip)
        self.work.optimizer.step()
        self._schedule.step()
        self.work.optimizer.zero_grad()
        self.ends.append(time.perf_counter())

    def _is_stopped(self) -> bool:
        return len(self.ends) == self._stop

    def _list_steps(self) -> Iterator[list[Tensor]]:
        """Yield the micro-batches of each step."""
        for _ in range(self._epochs):
            batches = iter(self._loader)
            while not self._is_stopped() and (step := list(itertools.islice(batches, MICRO_BATCHES))):
                yield step

    def _train_with_loop(self, arguments: Mapping[str, Any] | None) -> None:
        work = self.work
        self._begin()
        context = contextlib.nullcontext()
        if arguments is not None:
            context = quorate.distributed(work.model, work.optimizer, **arguments)
        with context:
            for _ in range(self._epochs):
                for index, rows in quorate.split_work(enumerate(self._loader)):
                    (self._padding.forward(work.loss, rows) / MICRO_BATCHES).backward()
                    if (index + 1) % MICRO_BATCHES == 0:
                        self._step()
                        if self._is_stopped():
                            return

    def _train_with_trainer(self, arguments: Mapping[str, Any] | None) -> None:
        from transformers import TrainerCallback

        from quorate.integrations.transformers import distribute

        script = self

        class Clock(TrainerCallback):
            def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
                script.ends.append(time.perf_counter())
                control.should_training_stop |= script._is_stopped()

        with tempfile.TemporaryDirectory() as folder:
            trainer = self.work.make_trainer(
                self._padding,
                output_dir=folder,
                per_device_train_batch_size=self._loader.batch_size,
                gradient_accumulation_steps=MICRO_BATCHES,
                max_steps=self._steps,
                max_grad_norm=self.work.clip,
                seed=self._seed,
                use_cpu=True,
                remove_unused_columns=False,
                save_strategy="no",
                logging_strategy="no",
                disable_tqdm=True,
            )
            trainer.add_callback(Clock())
            if arguments is not None:
                distribute(trainer, **arguments, split_work=True)
            trainer.optimizer = self.work.optimizer
            trainer.lr_scheduler = self._schedule
            self._begin()
            trainer.train()

    def _train_with_ddp(self, wrapped: Any) -> None:
        """Let the ranks divide the micro-batches of each step."""
        if dist.get_rank():
            torch.manual_seed(self._seed + 1000 * dist.get_rank())
        self._begin()
        for batches in self._list_steps():
            own = batches[dist.get_rank() :: dist.get_world_size()]
            for rows in own:
                with contextlib.nullcontext() if rows is own[-1] else wrapped.no_sync():
                    (self._padding.forward(wrapped, rows) / len(own)).backward()
            self._step()

    def _train_with_coded_means(self, workers: int, bits: int) -> None:
        """Compute each worker's gradient in turn, with one machine's batches and random numbers."""
        parameters = list_trained(self.work)
        order: dict[int, None] = {}  # in which the backward pass completes the parameters
        for position, each in enumerate(parameters):
            each.register_post_accumulate_grad_hook(lambda _, position=position: order.setdefault(position))
        coded = None
        self._begin()
        for batches in self._list_steps():
            gradients = []
            for worker in range(workers):
                for rows in batches[worker * MICRO_BATCHES // workers : (worker + 1) * MICRO_BATCHES // workers]:
                    (self.work.loss(rows) * (workers / MICRO_BATCHES)).backward()
                gradients.append([each.grad for each in parameters])
                self.work.optimizer.zero_grad()
            if coded is None:
                coded = CodedMean(gradients[0], workers, bits, list(order))
            for parameter, mean in zip(parameters, coded.average(gradients), strict=True):
                parameter.grad = mean
            self._step()

    def compute_metric(self) -> float:
        """Return the held-out metric."""
        self.work.model.eval()
        torch.manual_seed(0)
        with torch.no_grad():
            return float(self.work.metric())
