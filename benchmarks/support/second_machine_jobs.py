"""The scripts of `benchmarks.slow_links.second_machine`: a plain loop, Lightning and Trainer, as users write them.

Each has a complete schedule: a warm-up of 20 steps, and a linear decay to 0.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.support.figures import data_folder
from benchmarks.support.resnet18 import resnet18

TEXT = "shakespeare/tiny_shakespeare.txt"
IMAGES = "cifar10/cifar10_jpeg_12k.npz"
PRETRAINED = "distilbert/distilgpt2"
WARM_UP = 20
LENGTH = 64


class Job(NamedTuple):
    """One training.

    Args:
        way: "alone", "timed" (the same without an evaluation), "ideal" (one process with both machines' batches),
            "auto", "federation" (the same through a server), or "torchft".
        rate: The factor of the script's learning rate.
        peer: torchft's steps between two fragments, their delay, and the outer momentum.
    """

    script: str
    way: str
    steps: int
    seed: int
    rate: float = 1.0
    peer: tuple[int, int, float] | None = None

    @property
    def batches(self) -> int:
        """The number of machines' batches that a process takes in a step."""
        return 2 if self.way == "ideal" else 1


class Stopwatch:
    """Times a whole training, and the script's own computation: all of a step but Quorate's or torchft's hooks."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.computing = 0.0
        self.processor = 0.0
        """The processor time of the computation, without the time in which other processes have had its core."""
        self.step_seconds = 0.0
        """The mean time of a step, without the first three."""
        self._began = (0.0, 0.0)

    @contextlib.contextmanager
    def time_all(self) -> Iterator[None]:
        """Time the training, with its start and its end."""
        began = time.perf_counter()
        ends = []
        with register_optimizer_step_post_hook(lambda *_: ends.append(time.perf_counter())):
            yield
        self.seconds = time.perf_counter() - began
        self.step_seconds = (ends[-1] - ends[2]) / len(ends[3:])

    def start(self, *_: Any) -> None:
        """Begin a part of the computation."""
        self._began = (time.perf_counter(), time.thread_time())

    def stop(self, *_: Any) -> None:
        """End a part of the computation."""
        self.computing += time.perf_counter() - self._began[0]
        self.processor += time.thread_time() - self._began[1]


def make_schedule(optimizer: torch.optim.Optimizer, steps: int) -> torch.optim.lr_scheduler.LambdaLR:
    """Return the schedule of the learning rate."""
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / WARM_UP, 1 - step / steps))


def split_rows(tokens: Tensor, length: int, every: int) -> tuple[Tensor, Tensor]:
    """Cut tokens into rows, and return the training rows and every `every`-th row, which is held out."""
    rows = tokens[: len(tokens) // length * length].view(-1, length)
    return rows[torch.arange(len(rows)) % every > 0], rows[::every]


class Gpt(nn.Module):
    """A language model of bytes, with 7.3 million parameters."""

    def __init__(self, width: int = 384, layers: int = 4, heads: int = 6, length: int = LENGTH) -> None:
        super().__init__()
        self.bytes = nn.Embedding(256, width)
        self.places = nn.Embedding(length, width)
        for each in (self.bytes, self.places):
            nn.init.normal_(each.weight, std=0.02)
        settings = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, heads, 4 * width, **settings) for _ in range(layers)
        )
        self.output = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 256))

    def predict(self, rows: Tensor) -> Tensor:
        """Return the logits (n, length, 256) of the next bytes."""
        hidden = self.bytes(rows) + self.places.weight
        mask = nn.Transformer.generate_square_subsequent_mask(rows.shape[1])
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        return self.output(hidden)

    def forward(self, rows: Tensor) -> Tensor:
        """Return the loss of rows (n, length + 1)."""
        return functional.cross_entropy(self.predict(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


def train_gpt(job: Job, watch: Stopwatch) -> float:
    """Train a GPT in a plain loop, with 8 rows in a batch; return its held-out loss."""
    train, test = split_rows(torch.tensor(list((data_folder() / TEXT).read_bytes())), LENGTH + 1, 40)
    torch.manual_seed(job.seed)
    model = Gpt()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3 * job.rate, betas=(0.9, 0.95), fused=True)
    optimizer.register_step_post_hook(watch.stop)  # before the hooks that communicate
    schedule = make_schedule(optimizer, job.steps)
    draws = torch.Generator().manual_seed(2 * job.seed + int(os.environ.get("WORKER", os.environ.get("RANK", 0))))
    context: Any = contextlib.nullcontext()
    if job.way == "auto":
        import quorate

        torch.distributed.init_process_group("gloo")
        context = quorate.distributed(model, optimizer, "auto")
    elif job.way == "federation":
        import quorate

        settings = {"federation": os.environ["INVITATION"], "steps": job.steps, "workers": 2}
        context = quorate.distributed(model, optimizer, "auto", **settings)
    elif job.way == "torchft":
        from benchmarks.peers.torchft_peer import stream_diloco

        embeddings = nn.ModuleList([model.bytes, model.places, model.layers[0]])
        fragments = [embeddings, *model.layers[1:3], nn.ModuleList([model.layers[3], model.output])]
        context = stream_diloco(fragments, optimizer, *job.peer)
    with watch.time_all(), context:
        for _ in range(job.steps):
            watch.start()
            optimizer.zero_grad()
            model(train[torch.randint(len(train), (8 * job.batches,), generator=draws)]).backward()
            watch.stop()
            next(model.parameters()).grad.view(-1)  # the first read lets Quorate exchange the gradients
            watch.start()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
    if job.way == "timed":
        return 0.0
    with torch.no_grad():
        return float(model(test))


def load_images() -> list[tuple[Tensor, Tensor]]:
    """Return the images (n, 3, 32, 32) and labels for training, and those for testing."""
    arrays = np.load(data_folder() / IMAGES)
    return [
        (torch.tensor(arrays[f"x_{part}"]).permute(0, 3, 1, 2) / 64 - 2, torch.tensor(arrays[f"y_{part}"]).long())
        for part in ("train", "test")
    ]


def train_resnet(job: Job, watch: Stopwatch) -> float:
    """Train ResNet-18 under Lightning, by SGD with momentum and 32 shifted images in a batch; return its test loss."""
    import lightning

    (x, y), (test_x, test_y) = load_images()

    class Classifier(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = resnet18()

        def training_step(self, batch: tuple[Tensor, Tensor], _: int) -> Tensor:
            images = batch[0].roll(torch.randint(-4, 5, (2,)).tolist(), (2, 3))
            return functional.cross_entropy(self.network(images), batch[1])

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.SGD(self.parameters(), 0.02 * job.rate, 0.9, weight_decay=5e-4, fused=True)
            return [optimizer], [{"scheduler": make_schedule(optimizer, job.steps), "interval": "step"}]

    lightning.seed_everything(job.seed, verbose=False)
    module = Classifier()
    settings: dict[str, Any] = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    if job.way == "auto":
        from quorate.integrations.lightning import QuorateStrategy

        os.environ |= {"LOCAL_RANK": "0", "NODE_RANK": os.environ["RANK"]}
        settings |= {"num_nodes": 2, "strategy": QuorateStrategy("auto")}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=1, max_steps=job.steps, enable_model_summary=False, **settings
    )
    with watch.time_all():
        trainer.fit(module, DataLoader(TensorDataset(x, y), 32 * job.batches, shuffle=True, drop_last=True))
    if job.way == "timed":
        return 0.0
    with torch.no_grad():
        return float(functional.cross_entropy(module.network.eval()(test_x), test_y))


def fetch_pretrained() -> None:
    """Put the pretrained model and its tokenizer into the local cache."""
    import transformers

    transformers.AutoTokenizer.from_pretrained(PRETRAINED)
    transformers.AutoModelForCausalLM.from_pretrained(PRETRAINED)


def train_lora(job: Job, watch: Stopwatch) -> float:
    """Fine-tune distilgpt2 with LoRA under Trainer, with 32 tokens in a batch; return its held-out loss."""
    import peft
    import transformers

    tokens = transformers.AutoTokenizer.from_pretrained(PRETRAINED)((data_folder() / TEXT).read_text(), verbose=False)
    train, test = split_rows(torch.tensor(tokens["input_ids"]), LENGTH // 2, 40)
    transformers.set_seed(job.seed)
    adapters = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True)
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(PRETRAINED), adapters)
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            max_steps=job.steps,
            per_device_train_batch_size=job.batches,
            learning_rate=5e-4 * job.rate,
            warmup_steps=WARM_UP,
            seed=job.seed,
            use_cpu=True,
            save_strategy="no",
            logging_strategy="no",
            report_to=[],
            disable_tqdm=True,
        )
        rows = [{"input_ids": each, "labels": each} for each in train]
        trainer = transformers.Trainer(model, arguments, train_dataset=rows)
        trainer.remove_callback(transformers.PrinterCallback)
        if job.way == "auto":
            from quorate.integrations.transformers import distribute

            distribute(trainer, "auto")
        with watch.time_all():
            trainer.train()
    if job.way == "timed":
        return 0.0
    with torch.no_grad():
        return float(sum(len(each) * model.eval()(each, labels=each).loss for each in test.split(8)) / len(test))


SCRIPTS: dict[str, Callable[[Job, Stopwatch], float]] = {"gpt": train_gpt, "resnet": train_resnet, "lora": train_lora}
