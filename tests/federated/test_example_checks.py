"""Data and models on which DP-SGD can't keep its promise."""

import pytest
import torch
from torch import nn
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.core.settings import PrivacySettings
from quorate.exchange.exchange import Exchange
from quorate.federated import Request
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.client import Client, ClientTask
from quorate.federated.example_checks import check_examples
from quorate.federated.local import LocalSettings
from quorate.privacy import Privacy
from quorate.tasks import Data, Task
from quorate.tasks.data.samples import convert_to_data, subset
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

X, Y = torch.randn(12, 4, generator=Rand(0).generator()), torch.arange(12) % 2
ROWS, LISTED = TensorDataset(X, Y), list(zip(X, Y, strict=True))
TWICE = [*range(12), 3]
SETTINGS = PrivacySettings(example_clip_norm=1.0, example_noise_multiplier=1.0)


def training_of(train, partition=iid, model=lambda: nn.Linear(4, 2)):
    return Training(Task(model, nn.functional.cross_entropy, train, Data(X, Y)), partition, 2, Rand(0))


REPEATING = {
    "weighted sampler": lambda: DataLoader(ROWS, sampler=WeightedRandomSampler(torch.ones(12), 12)),
    "weights": lambda: Data(X, Y, sampling_weights=torch.ones(12)),
    "subset sampler": lambda: DataLoader(ROWS, sampler=SubsetRandomSampler(torch.tensor(TWICE))),
    "indices": lambda: DataLoader(ROWS, sampler=TWICE),
    "negative indices": lambda: DataLoader(ROWS, sampler=[0, 1, 11, -1]),
    "batch sampler": lambda: DataLoader(ROWS, batch_sampler=BatchSampler(TWICE, 4, False)),
    "part of a loader": lambda: subset(convert_to_data(DataLoader(ROWS, sampler=TWICE), "train"), torch.arange(2, 13)),
    "subset": lambda: Subset(ROWS, TWICE),
    "concatenation": lambda: ConcatDataset([ROWS, Subset(ROWS, [3])]),
    "views": lambda: ConcatDataset([ROWS, TensorDataset(X[5:], Y[5:])]),
    "list": lambda: LISTED + LISTED[:1],
}
DISTINCT = {
    "tensors": lambda: (X, Y),
    "equal values": lambda: (torch.zeros(12, 4), Y),
    "shuffled": lambda: DataLoader(ROWS, shuffle=True),
    "subset sampler": lambda: DataLoader(ROWS, sampler=SubsetRandomSampler([1, 2, 5])),
    "parts": lambda: ConcatDataset([Subset(ROWS, range(5)), TensorDataset(X[5:], Y[5:])]),
    "list": lambda: LISTED,
}


@pytest.mark.parametrize("name", REPEATING)
def test_data_that_repeat_an_example_are_refused(name):
    training = training_of(REPEATING[name]())
    with pytest.raises(RecipeError, match="at most once"):
        check_examples(training, SETTINGS, 4)
    check_examples(training, PrivacySettings(example_clip_norm=1.0), 4)  # clipping alone promises nothing


@pytest.mark.parametrize("name", DISTINCT)
def test_distinct_examples_are_accepted(name):
    check_examples(training_of(DISTINCT[name]()), SETTINGS, 4)


def test_overlapping_shards_are_refused():
    training = training_of((X, Y), lambda data, size, rand: [torch.arange(7), torch.arange(5, 12)])
    with pytest.raises(RecipeError, match="the partition repeats them"):
        check_examples(training, SETTINGS, 4)


def test_running_statistics_are_refused():
    def model():
        norm = nn.InstanceNorm1d(2, track_running_stats=True)
        return nn.Sequential(nn.Unflatten(1, (2, 2)), norm, nn.Flatten(), nn.Linear(4, 2))

    with pytest.raises(RecipeError, match=r"computes its buffer `1\.running_"):
        check_examples(training_of((X, Y), model=model), SETTINGS, 4)


def test_a_client_refuses_by_itself_before_it_is_charged():
    class NoBudget:
        def charge(self, *args):
            raise AssertionError("charged")

    training, uplink = training_of(Subset(ROWS, TWICE)), Exchange(privacy=Privacy(SETTINGS, own_budget=NoBudget()))
    client = Client(training, FedAvg(), LocalSettings(Optimizer("sgd", {"lr": 0.1})), uplink, Exchange(), 2)
    with pytest.raises(RecipeError, match="at most once"):
        client(ClientTask(0, {}, Request(0, {"parameters": (training.initial(),)}, {}), training.shards[0]))
