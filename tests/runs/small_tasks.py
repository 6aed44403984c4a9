"""Settings that make each built-in task small, for tests that cover all tasks."""

from tests.tasks.data_gate.task_files import SETTINGS
from tests.tasks.vertical.parties import PARTIES

SCRIPT = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))

def train_data():
    return torch.arange(48.0).reshape(16, 3).sin(), torch.arange(16) % 2

test_data = train_data
loss = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 3.0]))
"""
_SMALL = {"layers": 1, "width": 8, "heads": 2}
_MORE = {
    "breast_cancer": {},
    "cifar10": {"width": 8},
    "digits": {"hidden": 4},
    "digits_cnn": {},
    "language_model": _SMALL,
    "script": {"file": "gpu_script.py", "loss": "loss"},
    "shakespeare": {"embedding": 4, "hidden": 4},
    "streamed_clicks": {"file": "clicks.csv", "bits": 4},
    "tiny_gpt": _SMALL,
}
TASKS = {name: each[0] | _MORE.get(name, {}) for name, each in SETTINGS.items()}
TASKS = _MORE | TASKS | {"vertical_table": PARTIES["task"]}
OWN_PROGRAMS = {name: {"name": "sparse_server", "servers": 1} for name in ("sparse_clicks", "streamed_clicks")}
"""The tasks that no federation can train, with their programs."""
