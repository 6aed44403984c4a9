"""Models with the tensors of GPT-2, and an emulated GPU of which only the time is emulated."""

from __future__ import annotations

import os

import pytest
import torch
from torch import nn

from tests import emulated_gpu

SIZES = {"31 M": (320, 12), "124 M": (768, 12), "355 M": (1024, 24)}
"""The width and the layers."""
_VOCABULARY, _POSITIONS = 50257, 1024


def list_shapes(size: str) -> list[tuple[int, ...]]:
    """Return the shapes of the parameters."""
    width, layers = SIZES[size]
    norm = [(width,), (width,)]
    attention = [(width, 3 * width), (3 * width,), (width, width), (width,)]
    feed_forward = [(width, 4 * width), (4 * width,), (4 * width, width), (width,)]
    return [(_VOCABULARY, width), (_POSITIONS, width), *[*norm, *attention, *norm, *feed_forward] * layers, *norm]


def make_model(size: str, device: str) -> nn.ParameterList:
    """Return the parameters, with gradients that stay; on the CPU, they are random."""
    make = torch.randn if device == "cpu" else torch.empty
    model = nn.ParameterList(make(shape, device=device) for shape in list_shapes(size))
    for parameter in model:
        parameter.grad = parameter.detach().clone()
    return model


def emulate_gpu(bytes_per_second: float = float("inf")) -> None:
    """Give this process a GPU with Triton, whose large operators take their time, but compute nothing."""
    emulated_gpu.SPEEDS.largest = 1 << 14
    emulated_gpu.SPEEDS.network = bytes_per_second
    patch = pytest.MonkeyPatch()
    emulated_gpu.install(patch, capacity=1 << 36)
    emulated_gpu.use_triton(patch)
    os.environ["LOCAL_RANK"] = "0"
