"""A GPT of 0.25 million parameters on Shakespeare."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support.figures import data_folder
from benchmarks.support.second_machine_jobs import LENGTH, TEXT, split_rows

BATCH = 4
WARM_UP = 30


class SmallGpt(nn.Module):
    """Predicts the next of 128 characters."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(128, 96)
        self.positions = nn.Parameter(torch.randn(LENGTH, 96) * 0.02)
        nn.init.normal_(self.tokens.weight, std=0.02)
        settings = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(96, 3, 384, **settings) for _ in range(2))
        self.head = nn.Sequential(nn.LayerNorm(96), nn.Linear(96, 128))

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits (n, length, 128)."""
        hidden = self.tokens(tokens) + self.positions
        for block in self.blocks:
            hidden = block(hidden, nn.Transformer.generate_square_subsequent_mask(LENGTH), is_causal=True)
        return self.head(hidden)


def compute_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy of all positions."""
    return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def load_rows() -> tuple[Tensor, Tensor]:
    """Return the training rows (n, length + 1), and every hundredth row, which is held out."""
    return split_rows(torch.tensor(list((data_folder() / TEXT).read_bytes())) % 128, LENGTH + 1, 100)


def find_factor(step: int, steps: int) -> float:
    """Return the factor of the learning rate: a warm-up, and a linear decay to 0."""
    return max(0.0, min((step + 1) / WARM_UP, 1 - step / steps))
