"""A data set in which chosen samples are damaged."""

from __future__ import annotations

import torch
from torch.utils.data import Dataset

from tests.tiny import randn

X, Y = randn(60, 4), (torch.arange(60) % 2)


class Files(Dataset):
    """Images of which some are cut short, missing, empty or of another size."""

    def __init__(self, wrong, targets=False):
        self.wrong = wrong
        if targets:
            self.targets = Y

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        wrong = self.wrong.get(index)
        if isinstance(wrong, Exception):
            raise wrong
        return (X[index], int(Y[index])) if index not in self.wrong else wrong


CUT = OSError("image file is truncated")
