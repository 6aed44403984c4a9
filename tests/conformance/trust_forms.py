"""The same small task in each form of data and model that training takes, and as two tensors."""

from __future__ import annotations

import random

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import ConcatDataset, DataLoader, Dataset, TensorDataset, default_collate, random_split

from quorate.core.global_generators import seed_temporarily
from quorate.tasks import Data, Task, accuracy

WIDTH = 6
TEXTS = ("ragged", "offsets")
MODELS = ("frozen", "pretrained", "lora", "bfloat16")


class Augmented(Dataset):
    """Flips the sign of the features at random. The model takes absolute values, so the result is known."""

    def __init__(self, x, y, draw=lambda: random.random() + np.random.rand() + float(torch.rand(()))):
        self.rows = list(zip(x, y, strict=True))
        self.draw = draw

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        x, y = self.rows[index]
        return (x if self.draw() % 1 < 0.5 else -x), y


class Absolute(nn.Linear):
    def forward(self, x):
        return super().forward(x.abs())


class TwoInputs(nn.Sequential):
    def forward(self, left, right=None):
        return super().forward(left if right is None else torch.cat([left, right], 1))


class Bag(nn.Module):
    def __init__(self, sparse):
        super().__init__()
        self.bag = nn.EmbeddingBag(12, 4, mode="sum", padding_idx=0, sparse=sparse)
        self.out = nn.Linear(4, 2)

    def forward(self, tokens, offsets=None):
        return self.out(self.bag(tokens, offsets))


class Lora(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(WIDTH, 2).requires_grad_(False)
        self.down = nn.Linear(WIDTH, 2, bias=False)
        self.up = nn.Linear(2, 2, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x):
        return self.base(x) + self.up(self.down(x))


def pad_texts(rows):
    labels, texts = zip(*rows, strict=True)
    return pad_sequence(texts, batch_first=True), torch.tensor([each == "yes" for each in labels]).long()


def join_texts(rows):
    lengths = torch.tensor([len(text) for _, text in rows])
    return (torch.cat([text for _, text in rows]), lengths.cumsum(0) - lengths), pad_texts(rows)[1]


def list_texts(x, y):
    return [("yes" if label else "no", text[text > 0]) for text, label in zip(x, y, strict=True)]


def split_at_random(x, y):
    (part,) = random_split(range(len(x)), [len(x)], torch.Generator().manual_seed(0))
    order = torch.tensor(part.indices).argsort()
    part.dataset = TensorDataset(x[order], y[order])
    return part


def list_pairs(x, y):
    return list(zip(x, y.tolist(), strict=True))


DATA = {
    "random_split": split_at_random,
    "list": list_pairs,
    "concat": lambda x, y: ConcatDataset([TensorDataset(x[:7], y[:7]), TensorDataset(x[7:], y[7:])]),
    "dict": lambda x, y: [{"features": row, "label": label} for row, label in list_pairs(x, y)],
    "two_inputs": lambda x, y: [
        {"left": row[:2], "right": row[2:], "labels": label} for row, label in list_pairs(x, y)
    ],
    "loader": lambda x, y: DataLoader(list_pairs(x, y), shuffle=True, collate_fn=lambda rows: default_collate(rows)),
    "ragged": lambda x, y: DataLoader(list_texts(x, y), collate_fn=pad_texts),
    "offsets": lambda x, y: DataLoader(list_texts(x, y), collate_fn=join_texts),
    "augmented": Augmented,
}
FORMS = (*DATA, *MODELS)


def make_model(form, plain=False):
    with seed_temporarily(1, "cpu"):
        if form in TEXTS:
            return Bag(sparse=form == "offsets" and not plain)
        if form == "lora":
            return Lora()
        if form == "frozen":
            return nn.Sequential(nn.Linear(WIDTH, 4).requires_grad_(False), nn.Tanh(), nn.Linear(4, 2))
        if form == "two_inputs":
            return TwoInputs(nn.Linear(WIDTH, 2))
        if form == "augmented":
            return Absolute(WIDTH, 2)
        model = nn.Linear(WIDTH, 2)
    if form == "pretrained":
        model.load_state_dict({"weight": torch.eye(2, WIDTH).flip(0), "bias": torch.ones(2)})
    if form == "bfloat16":
        return model.bfloat16().float() if plain else model.bfloat16()
    return model


def make_data(form, plain=False, seed=0):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(40, WIDTH, generator=generator).bfloat16().float()
    y = (x[:, 0] > 0).long()
    if form in TEXTS:
        x = torch.randint(1, 12, x.shape, generator=generator)
        x[torch.arange(WIDTH) > torch.arange(40)[:, None] % WIDTH] = 0
    if plain:
        return Data(x, y)
    if form == "unseeded":
        return Augmented(x, y, random.Random(0).random)
    return DATA.get(form, list_pairs)(x.bfloat16() if form == "bfloat16" else x, y)


def task(form: str, plain: bool = False) -> Task:
    """Return the task in a form or, if `plain`, on two tensors and in float32."""
    train = make_data(form, plain)
    return Task(make_model(form, plain), cross_entropy, train, make_data(form, plain, 1), {"accuracy": accuracy})
