"""A polynomial activation for models that are trained under encryption."""

from __future__ import annotations

from torch import nn


class Square(nn.Module):
    def forward(self, x):
        return x * x
