"""Ordinary workloads whose rows belong to eight parties, and the script that each party runs on its own.

Reading: In these workloads, the training data belong to eight parties, and each party [trains on its own
rows](slow-links.md#do-parties-get-the-pooled-model). Steps and metric are those of one machine that has the pooled
data.
"""

from __future__ import annotations

import csv
import json
import math
import os
import sysconfig
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader

import quorate
from benchmarks.support import ordinary_workloads as ordinary
from benchmarks.support.figures import data_folder
from benchmarks.support.ordinary_workloads import Rows
from benchmarks.support.padding import pad_before_backward

PARTIES = 8
QUESTIONS = ("banking77/train.csv", "banking77/test.csv")
FILES = (*ordinary.FILES, *QUESTIONS)


def _make_generator() -> torch.Generator:
    return torch.Generator().manual_seed(0)


def deal_by_label(labels: Tensor, similar: float = 0.2) -> Tensor:
    """Return each row's party: a share is dealt at random, and the rest in the order of the labels."""
    dealt, rest = torch.randperm(len(labels), generator=_make_generator()).tensor_split([int(similar * len(labels))])
    owners = torch.empty(len(labels), dtype=torch.long)
    for rows in (dealt, rest[labels[rest].argsort(stable=True)]):
        owners[rows] = torch.arange(len(rows)) * PARTIES // max(1, len(rows))
    return owners


class Shops(ordinary.Ratings):
    """Each party has its own users. The largest party has about ten times the ratings of the smallest.

    Like: `ratings`
    """

    def owners(self) -> Tensor:
        sizes = 10 ** torch.linspace(1, 0, PARTIES)
        return torch.multinomial(sizes, 610, True, generator=_make_generator())[self.users[: self.rows]]


class Cameras(ordinary.Images):
    """Each party has mostly one or two classes, which also changes the statistics of BatchNorm.

    Like: `images`
    """

    def owners(self) -> Tensor:
        return deal_by_label(self.labels[: self.rows])


class Writers(ordinary.Vae):
    """Each party has mostly one or two digits.

    Like: `vae`
    """

    def owners(self) -> Tensor:
        return deal_by_label(ordinary.read_mnist(ordinary.LABELS, 8)[: self.rows].long())


class EqualWriters(ordinary.Vae):
    """The images are dealt to the parties at random, so that their data are alike.

    Like: `vae`
    """

    def owners(self) -> Tensor:
        return deal_by_label(torch.zeros(self.rows), similar=1.0)


class Languages(ordinary.Pretraining):
    """Five parties have Shakespeare, and three have Python's standard library. The held-out text mixes both.

    Like: `pretraining`
    """

    def __init__(self) -> None:
        super().__init__()
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        code = ordinary.cut(b"".join(each.read_bytes() for each in files))
        self.text = torch.cat([self.text[:20_000], code[:12_000], self.text[-625:], code[-375:]])

    def owners(self) -> Tensor:
        return torch.arange(self.rows) * PARTIES // self.rows


class Clinics(ordinary.Digits):
    """An MLP classifies digits. No two parties share a digit, and the largest has three of them.

    Data: 56,000 images of small MNIST
    Parameters: 26,506
    Optimizer: RMSprop, rate 0.004
    Schedule: warm-up, linear
    Steps: 875
    Batch: 64
    Metric: cross-entropy
    """

    batch, epochs = 64, 1

    def __init__(self) -> None:
        super().__init__()
        self.optimizer = torch.optim.RMSprop(self.model.parameters(), 4e-3)

    def owners(self) -> Tensor:
        return (self.labels[: self.rows] - 2).clamp(min=0)


class Banks(ordinary.Workload):
    """The upper half of the pretrained Pythia-14M learns 77 intents. Each party has mostly about ten of them.

    Data: 6,400 questions of BANKING77
    Parameters: 0.6 million trained
    Optimizer: AdamW, rate 0.001, clipping
    Schedule: warm-up, linear
    Steps: 400
    Batch: 16
    Metric: cross-entropy
    """

    batch, epochs, rows = 16, 1, 6400
    clip = 1.0

    def __init__(self) -> None:
        from transformers import AutoModel, AutoTokenizer

        tables = []
        for name in QUESTIONS:
            with (data_folder() / name).open(newline="") as file:
                tables.append(list(csv.DictReader(file)))
        order = torch.randperm(len(tables[0]), generator=_make_generator())[: self.rows]
        table = [tables[0][each] for each in order] + tables[1][::3]
        intents = sorted({each["category"] for each in table})
        self.labels = torch.tensor([intents.index(each["category"]) for each in table])
        tokenizer = AutoTokenizer.from_pretrained("EleutherAI/pythia-14m")
        tokenizer.pad_token = tokenizer.eos_token
        texts = [each["text"] for each in table]
        self.tokens = tokenizer(texts, padding=True, truncation=True, max_length=16, return_tensors="pt")
        body = AutoModel.from_pretrained("EleutherAI/pythia-14m").float()
        for frozen in (body.embed_in, *body.layers[:3]):
            frozen.requires_grad_(False)
        self.model = nn.ModuleList([body, nn.Linear(body.config.hidden_size, len(intents))]).train()
        self.optimizer = torch.optim.AdamW([each for each in self.model.parameters() if each.requires_grad], 1e-3)

    def loss(self, rows: Rows) -> Tensor:
        mask = self.tokens["attention_mask"][rows]
        states = self.model[0](self.tokens["input_ids"][rows], attention_mask=mask).last_hidden_state
        means = (states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
        return functional.cross_entropy(self.model[1](means), self.labels[rows])

    def owners(self) -> Tensor:
        return deal_by_label(self.labels[: self.rows], similar=0.05)


def draw_batches(rows: Tensor, size: int) -> Iterator[Tensor]:
    """Yield batches of some rows without end."""
    while True:
        batches = rows[torch.randperm(len(rows))][: len(rows) // size * size].view(-1, size)
        yield from DataLoader(batches, None, generator=torch.Generator())  # whose batches `split_work` can repeat


def count_steps(work: ordinary.Workload, share: float = 1.0) -> int:
    """Return the steps of the script on the pooled rows."""
    return math.ceil(work.epochs * (work.rows // work.batch) * share)


def _distribute(work: ordinary.Workload, way: str, rows: int, steps: int) -> AbstractContextManager[object]:
    if way == "pooled":
        return nullcontext()
    settings = {"samples": rows} | json.loads(os.environ.get("SETTINGS", "{}"))
    if way == "federation":
        settings.setdefault("secure_aggregation", False)  # the runs with masks have rows of their own
        settings |= {"federation": os.environ["INVITATION"], "workers": int(os.environ["WORKERS"]), "steps": steps}
    return quorate.distributed(work.model, work.optimizer, "auto", **settings)


def train(kind: type, way: str, share: float, step: float, seed: int) -> None:
    """Train on the pooled rows, or on this party's; the first one then computes the metric.

    Args:
        way: "pooled", "auto" or "federation".
        step: The seconds to which a step is padded by sleeping, as if a GPU computed it.
    """
    torch.manual_seed(seed)
    work = kind()
    party = int(os.environ.get("WORKER", os.environ.get("RANK", "0")))
    rows = torch.arange(work.rows) if way == "pooled" else (work.owners() == party).nonzero()[:, 0]
    steps = count_steps(work, share)
    batches = draw_batches(rows, work.batch)
    schedule = work.make_schedule(work.optimizer, steps)
    compute_loss = pad_before_backward(work.model, work.loss, step)
    with _distribute(work, way, len(rows), steps):
        for _ in quorate.split_work(range(steps)):
            work.optimizer.zero_grad()
            compute_loss(next(batches)).backward()
            if work.clip:
                nn.utils.clip_grad_norm_(work.model.parameters(), work.clip)
            work.optimizer.step()
            schedule.step()
    if party == 0:
        work.model.eval()
        with torch.no_grad():
            work.metric()
