"""The script of a task whose samples differ each time that they are read."""

TASK = """
import torch

from quorate.tasks import Task


class Jittered(torch.utils.data.Dataset):
    def __init__(self, jitter):
        self.generator = torch.Generator().manual_seed(0)
        self.x = torch.randn(48, 4, generator=self.generator)
        self.jitter = jitter

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + self.jitter * torch.randn(4, generator=self.generator), (self.x[index, 0] > 0).long()


def task():
    return Task(lambda: torch.nn.Linear(4, 2), torch.nn.functional.cross_entropy, Jittered(0.001), Jittered(0), {})
"""
