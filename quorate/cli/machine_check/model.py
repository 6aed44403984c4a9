"""A transformer with the architecture of GPT-2, in several sizes, and its training on generated tokens."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.global_generators import seed_temporarily
from quorate.tasks.tiny_gpt import Attention, Embedding, FeedForward

_HEAD_WIDTH = 64
_FIRST_RATE = 3e-4
_DECAY_STEPS = 100


class Size(NamedTuple):
    """The shape of a model and of one process's batch."""

    layers: int
    width: int
    vocabulary: int
    length: int
    batch: int

    @property
    def parameters(self) -> int:
        """The number of trained parameters."""
        block = 12 * self.width**2 + 13 * self.width
        return self.layers * block + (self.vocabulary + self.length + 2) * self.width

    @property
    def tokens(self) -> int:
        """The number of tokens in a batch."""
        return self.batch * self.length

    @property
    def activation_bytes(self) -> int:
        """An upper estimate of the memory that a backward pass needs, in float32."""
        return 4 * self.tokens * (4 * self.vocabulary + 20 * self.layers * self.width)


SIZES = {
    "large": Size(layers=12, width=768, vocabulary=50257, length=1024, batch=4),  # GPT-2
    "medium": Size(layers=6, width=384, vocabulary=50257, length=512, batch=4),
    "small": Size(layers=4, width=256, vocabulary=8192, length=128, batch=2),
    "tiny": Size(layers=1, width=64, vocabulary=512, length=16, batch=2),
}


class Transformer(nn.Module):
    """Maps tokens (n, length) to the logits of the next ones (n, length, vocabulary)."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        scale = (2 * size.layers) ** -0.5
        self.embedding = Embedding(size.vocabulary, size.length, size.width, 0.0)
        self.blocks = nn.Sequential()
        for _ in range(size.layers):
            self.blocks.append(Attention(size.width, size.width // _HEAD_WIDTH, 0.0, scale))
            self.blocks.append(FeedForward(size.width, 0.0, scale))
        self.norm = nn.LayerNorm(size.width)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits, for which the embedding's weights are used again."""
        weight: Any = self.embedding.characters.weight
        return functional.linear(self.norm(self.blocks(self.embedding(tokens))), weight)


def uses_bfloat16(device: torch.device) -> bool:
    """Return whether a device has hardware for bfloat16, so that scripts would use autocast."""
    return device.type == "cuda" and torch.cuda.get_device_properties(device).major >= 8


def compute_rate(step: int) -> float:
    """Return the learning rate after some steps of one machine; no two steps have the same."""
    return float(_FIRST_RATE * (1 + step / _DECAY_STEPS) ** -0.5)


class Training:
    """What a plain PyTorch script has: a model, AdamW, a schedule and batches.

    Args:
        seed: The seed of the batches. The model is the same for all seeds.
    """

    def __init__(self, size: Size, device: torch.device, seed: int) -> None:
        self.size = size
        self.device = device
        with seed_temporarily(0, "cpu"):
            self.model: nn.Module = Transformer(size).to(device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), _FIRST_RATE, betas=(0.9, 0.95))
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda at: compute_rate(at) / _FIRST_RATE)
        self._generator = torch.Generator().manual_seed(seed)
        self._uses_bfloat16 = uses_bfloat16(device)

    def _draw_batch(self) -> Tensor:
        """Return tokens (n, length + 1) with Zipf's frequencies, of which every second follows from the one before."""
        uniform = torch.rand(self.size.batch, self.size.length + 1, generator=self._generator)
        tokens = (self.size.vocabulary**uniform).long() - 1
        tokens[:, 1::2] = (7 * tokens[:, :-1:2] + 1) % self.size.vocabulary
        return tokens.to(self.device)

    def step(self) -> None:
        """Train on one batch."""
        tokens = self._draw_batch()
        self.optimizer.zero_grad()
        with torch.autocast(self.device.type, torch.bfloat16, enabled=self._uses_bfloat16):
            logits = self.model(tokens[:, :-1])
            loss = functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
        loss.backward()
        self.optimizer.step()
        self.scheduler.step()

    def state_dict(self) -> dict[str, Any]:
        """Return what a script saves in a checkpoint."""
        return {
            "model": self.model.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "scheduler": self.scheduler.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from the result of `state_dict`."""
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        self.scheduler.load_state_dict(state["scheduler"])
