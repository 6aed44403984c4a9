"""Lightning and the transformers Trainer with Quorate, compared with their own DDP.

Two processes. Lightning trains an MLP on MNIST (102,000 parameters, batches of 32 for each worker) to a validation loss
of 0.165. Trainer trains a one-block Llama on Shakespeare's characters (230,000 parameters, 4 x 32 tokens) to 2.38.
All ways use the same batches, gradient clipping, and AdamW with the constant learning rate that was best for DDP among
four. They validate every 32 steps. Times are those of the whole `fit` or `train`, with the first broadcast and all
validations. The ways alternate in one launch; a figure is the median of the ratios. Trainer has
`average_tokens_across_devices` and `ddp_broadcast_buffers` switched off in all ways, which changes no result here.

On loopback, the figure is steps/s over DDP's, without validation and without the first 10 steps.

Reading: Lightning trains an MLP, and the Trainer a small Llama, on two processes. The baseline is each framework's own
DDP.

The first table compares steps per second on loopback, where the network is no limit. The second compares the time until
a fixed validation loss on emulated links, so it also counts any further steps that a method needs. A model that
computes more per parameter spends less of its time on communication, and gains less.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib.util import find_spec
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.support import labs, network
from benchmarks.support.figures import data_folder, figure, quartiles, run, skip
from quorate.tasks.mnist import mnist

WAYS: dict[str, dict[str, Any] | None] = {
    "DDP": None,
    "`synchronous_sgd`": {"program": "synchronous_sgd"},
    "local SGD, period 16": {"program": "local_sgd", "period": 16},
    "DiLoCo, period 16, int8": {
        "program": "diloco",
        "period": 16,
        "codec": "int8",
        "outer_optimizer": {"name": "momentum", "lr": 0.8, "momentum": 0.5},
    },
}
ON_LOOPBACK, ON_SLOW_LINKS = list(WAYS)[:3], ["DDP", *list(WAYS)[2:]]
TARGETS = {"Lightning": 0.165, "Trainer": 2.38}
QUICK_TARGETS = {"Lightning": 0.5, "Trainer": 2.9}
TIMED_STEPS = {"Lightning": 266, "Trainer": 74}
_WARM_UP, _VALIDATION_STEPS, _MAX_STEPS = 10, 32, 640


@dataclass
class Progress:
    """The times at which steps have ended, and the validation losses."""

    steps: list[float] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)


@cache
def load_digits() -> tuple[TensorDataset, TensorDataset]:
    data = mnist(data=data_folder()).train
    return TensorDataset(data.x[:-2000], data.y[:-2000]), TensorDataset(data.x[-2000:], data.y[-2000:])


@cache
def load_text() -> list[dict[str, torch.Tensor]]:
    characters = np.fromfile(data_folder() / "shakespeare" / "tiny_shakespeare.txt", np.uint8)
    tokens = torch.from_numpy(np.unique(characters, return_inverse=True)[1])
    rows = tokens[: len(tokens) // 32 * 32].view(-1, 32)
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in rows[order]]


def prepare_lightning(way: dict[str, Any] | None, steps: int, target: float | None, progress: Progress) -> Any:
    """Return a function that trains with Lightning for some steps, or until the target loss if one is given."""
    import lightning
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    from quorate.integrations.lightning import QuorateStrategy

    class Classifier(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))

        def training_step(self, batch: Any) -> torch.Tensor:
            return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

        def validation_step(self, batch: Any) -> None:
            progress.losses.append(self.trainer.strategy.reduce(self.training_step(batch)).item())
            self.trainer.should_stop = progress.losses[-1] <= target

        def on_train_batch_end(self, *_: Any) -> None:
            progress.steps.append(time.perf_counter())

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=0.006)

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    torch.manual_seed(0)
    model, (training, validation) = Classifier(), load_digits()
    trainer = lightning.Trainer(
        strategy="ddp" if way is None else QuorateStrategy(**way),
        accelerator="cpu",
        devices=1,
        num_nodes=2,
        plugins=[TorchElasticEnvironment()],
        max_steps=steps,
        gradient_clip_val=1.0,
        val_check_interval=_VALIDATION_STEPS,
        limit_val_batches=0 if target is None else 1.0,
        num_sanity_val_steps=0,
        **dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False),
    )
    return lambda: trainer.fit(model, DataLoader(training, 32, shuffle=True), DataLoader(validation, 1000))


def prepare_trainer(way: dict[str, Any] | None, steps: int, target: float | None, progress: Progress) -> Any:
    """Return a function that trains with Trainer for some steps, or until the target loss if one is given."""
    import transformers

    from quorate.integrations.transformers import distribute

    class Recorder(transformers.TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            progress.steps.append(time.perf_counter())

        def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any, **_: Any) -> None:
            progress.losses.append(metrics["eval_loss"])
            control.should_training_stop |= progress.losses[-1] <= target

    torch.manual_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 384, "num_hidden_layers": 1, "num_attention_heads": 4}
    model, rows = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=65, **sizes)), load_text()
    arguments = transformers.TrainingArguments(
        tempfile.gettempdir(),  # nothing is saved
        max_steps=steps,
        per_device_train_batch_size=4,
        per_device_eval_batch_size=32,
        learning_rate=0.001,
        lr_scheduler_type="constant",
        eval_strategy="no" if target is None else "steps",
        eval_steps=_VALIDATION_STEPS,
        average_tokens_across_devices=False,
        ddp_broadcast_buffers=False,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=rows[:-64], eval_dataset=rows[-64:])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.add_callback(Recorder)
    return (trainer if way is None else distribute(trainer, **way)).train


PREPARE = {"Lightning": prepare_lightning, "Trainer": prepare_trainer}


def measure(framework: str, way: str, steps: int, target: float | None) -> dict[str, Any]:
    """Train once, and return the time, the steps, their rate and the validation losses."""
    progress = Progress()
    train = PREPARE[framework](WAYS[way], steps, target, progress)
    dist.barrier()
    began = time.perf_counter()
    train()
    seconds, timed = time.perf_counter() - began, progress.steps[_WARM_UP - 1 :]
    rate = (len(timed) - 1) / (timed[-1] - timed[0]) if len(timed) > 1 else None
    return {"seconds": seconds, "steps": len(progress.steps), "rate": rate, "losses": progress.losses}


def worker(kind: str, repeats: int) -> None:
    """Run the ways in turn as one of the two ranks; rank 0 prints a JSON line for each framework.

    Args:
        kind: "rate" for steps a second; "target" or "quick" for the time to the full or the quick target.
    """
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", GROUP_RANK=os.environ["RANK"])  # as on two machines
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    for framework in PREPARE:
        ways = ON_LOOPBACK if kind == "rate" else ON_SLOW_LINKS
        target = {"rate": {}, "target": TARGETS, "quick": QUICK_TARGETS}[kind].get(framework)
        for way in ways:
            measure(framework, way, 1, None)  # imports and other costs of the first use
        runs: dict[str, list[Any]] = {way: [] for way in ways}
        for repeat in range(repeats):
            for way in ways[:: -1 if repeat % 2 else 1]:
                runs[way].append(measure(framework, way, _MAX_STEPS if target else TIMED_STEPS[framework], target))
        if dist.get_rank() == 0:
            print(json.dumps({"framework": framework, "target": target, "runs": runs}), flush=True)
    dist.barrier()


def report_rates(framework: str, runs: dict[str, Sequence[Any]], **_: Any) -> None:
    for way in ON_LOOPBACK[1:]:
        low, middle, high = quartiles([a["rate"] / b["rate"] for a, b in zip(runs[way], runs["DDP"], strict=True)])
        figure(
            f"steps/s over ddp's: {framework}, {way}",
            middle,
            0.98,
            quartiles=[low, high],
            steps_per_s={name: quartiles([each["rate"] for each in runs[name]])[1] for name in (way, "DDP")},
            table="steps/s relative to DDP, on loopback",
            row=way,
            column=framework,
        )


def report_times(link: str, goal: float | None, framework: str, target: float, runs: dict[str, Sequence[Any]]) -> None:
    for way, own in runs.items():
        reached = own[0]["losses"][-1] <= target
        seconds, place = quartiles([each["seconds"] for each in own])[1], {"row": f"{framework}, {way}", "column": link}
        figure(
            f"seconds to the loss: {framework}, {way}, {link}",
            seconds if reached else None,
            text=f"{seconds:.1f} s, {own[0]['steps']} steps" if reached else "not reached",
            losses=own[0]["losses"],
            table="time to the validation loss",
            **place,
        )
        if way != "DDP":
            ratios = [b["seconds"] / a["seconds"] for a, b in zip(own, runs["DDP"], strict=True)]
            name = f"times sooner than ddp: {framework}, {way}, {link}"
            figure(
                name, quartiles(ratios)[1] if reached else None, goal, table="speed-up over DDP to that loss", **place
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one repetition, easy targets, and no 10 Mbit/s")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", nargs=2, metavar=("KIND", "REPEATS"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(options.worker[0], int(options.worker[1]))
        return
    if not all(find_spec(name) for name in ("lightning", "transformers", "accelerate")):
        skip("needs lightning, transformers and accelerate")
    folder = data_folder()
    if folder is None or not all((folder / name).is_dir() for name in ("mnist", "shakespeare")):
        skip("needs the data sets mnist and shakespeare")
    netlab = options.netlab or network.command()
    repeats = {"loopback": 9, "100mbit/1ms": 3, "10mbit/10ms": 1}
    if options.quick:
        repeats = {"loopback": 1, "100mbit/1ms": 1}
    for name in labs.available(list(repeats), netlab):
        kind = "rate" if name == "loopback" else "quick" if options.quick else "target"
        for result in labs.run(__file__, (kind, repeats[name]), size=2, link=labs.NETWORKS[name], netlab=netlab):
            if kind == "rate":
                report_rates(**result)
            else:
                report_times(labs.label(name), None if options.quick else 3.0, **result)


if __name__ == "__main__":
    run(main)
