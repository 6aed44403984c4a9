"""Parts that a user has written for Quorate 0.2.

The loss is half the squared distance to a point that the samples name, and a layer adds its parameters. With a learning
rate of 0.5 over the number of layers, all numbers are small multiples of powers of two, so that nothing is rounded:
every machine computes the same bits.
"""

from dataclasses import dataclass, replace

import torch
from torch import nn

from quorate.attacks import AdversaryView, Attack
from quorate.core.messages import MessageProperties, Visibility, require
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import branch, leaf
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.codecs import Plain
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies import Neighbors, periodic
from quorate.federated.algorithms import Averaging, Outcome
from quorate.programs import Plan, with_plan
from quorate.tasks import Data, Task, accuracy
from quorate.tasks.embeddings import SparseTask
from quorate.tasks.vertical import PartyData, PartyModel, PartyTable, PartyTables
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Statistics
from quorate.training.training import Training

WIDTH = 8


class Shift(nn.Module):
    """Add the parameters to each sample."""

    def __init__(self, width: int = WIDTH):
        super().__init__()
        self.by = nn.Parameter(torch.zeros(width))

    def forward(self, x):
        return x + self.by


def distance(output, y):
    return (output - nn.functional.one_hot(y, WIDTH) * 4).square().sum(1).mean() / 2


def labels(n: int):
    return torch.arange(n) * 5 % WIDTH * (torch.arange(n) % 3 > 0)


def points(*, layers: int = 1, n: int = 64) -> Task:
    """A model whose output is the same for all samples."""
    data = Data(torch.zeros(n, WIDTH), labels(n), key=torch.arange(n) % 16)
    return Task(lambda: nn.Sequential(*(Shift() for _ in range(layers))), distance, data, data, {"accuracy": accuracy})


def columns(*, n: int = 64) -> Task:
    """The same, with half of the columns at each of two parties."""
    x, half = torch.arange(n * WIDTH).reshape(n, WIDTH) % 3.0, WIDTH // 2
    known = {"bank": PartyTable(x[:, :half], labels(n)), "shop": PartyTable(x[:, half:])}
    tables = PartyTables(tuple(known), known.__getitem__, test=0.25)
    return Task(
        lambda: PartyModel({name: (half, Shift(half)) for name in known}, Shift()),
        distance,
        PartyData(tables, "train"),
        PartyData(tables, "test"),
        {"accuracy": accuracy},
    )


def table(*, n: int = 64) -> SparseTask:
    """A table with a row for each of many ids, of which each sample has two."""
    data = Data(torch.stack([torch.arange(n) * 7 % 50, 50 + torch.arange(n) % 50], dim=1), labels(n))
    return SparseTask(
        rows=100,
        width=WIDTH,
        initial=lambda ids, rand: torch.zeros(len(ids), WIDTH),
        model=lambda rows, x: rows[x].sum(1),
        loss=distance,
        train=data,
        test=data,
        metrics={"accuracy": accuracy},
    )


@dataclass(frozen=True)
class Doubled(Plain):
    """Send an update times a power of two, and remember the step."""

    power: int = 1

    def wire(self, before: MessageProperties) -> MessageProperties:
        require(before.number == "real", "doubles real numbers", "put it first")
        return replace(before, l2_bound=before.l2_bound * 2**self.power)

    def bound(self, d: int) -> float:
        return 0.0

    def init(self, like):
        return {"sent": torch.tensor(-1)}

    def encode(self, x, state, at: StepContext):
        return x.mul_(2**self.power), (), {"sent": torch.tensor(at.step)}

    def decode(self, head, side, like, at: StepContext):
        return head / 2**self.power


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: n - 1)
def lowest(updates, weights=None, *, f: int):
    """Take the smallest value in every coordinate."""
    return updates.min(0).values


@dataclass(frozen=True)
class Shifted(Attack):
    """Add one to the first honest update."""

    def forge(self, view: AdversaryView):
        return view.known[0] + 1


@dataclass(frozen=True)
class Doubling:
    """Synchronise after 1, 2, 4, ... steps."""

    needs = frozenset()

    def init(self):
        return {"next": torch.tensor(1)}

    def due(self, state, step: int) -> bool:
        return step >= int(leaf(state, "next"))

    def next(self, state, statistics: Statistics):
        return {"next": leaf(state, "next") * 2}

    def over(self, state) -> bool:
        return False

    def metrics(self, state):
        return {"next_synchronisation": float(leaf(state, "next"))}


@periodic(2)
def pairs(rank: int, size: int, step: int) -> Neighbors:
    other = rank ^ (1 + step % 2)
    return [(rank, 1.0)] if other >= size else [(min(rank, other), 0.5), (max(rank, other), 0.5)]


@dataclass(frozen=True)
class Halfway(Averaging):
    """Federated averaging that starts between the server's parameters and the client's own last ones."""

    own: float = 0.5

    def client(self, memory, given, local):
        server = given["parameters"]
        start = server.lerp(leaf(memory, "parameters"), self.own) if memory else server
        trained = yield local.work(start)
        return Outcome({"parameters": trained.parameters}, {"update": server - trained.parameters}, {})


@with_plan(lambda size, **_: Plan(trainers=size, collective=True, may_leave=False, summary=(("steps", "as written"),)))
async def own_sgd(
    node: Node, training: Training, exchange: Exchange, *, optimizer: Optimizer, steps: int, batch: int = 8
):
    """Synchronous SGD."""
    update, initial = optimizer.update(training.layout), training.initial()
    start, shared, own = node.restore({"parameters": initial, "optimizer": {}}, {"exchange": exchange.init(initial)})
    parameters, state, sent = leaf(shared, "parameters"), branch(shared, "optimizer"), branch(own, "exchange")
    for step in range(start, steps):
        samples = training.batch(node.rank, step, batch)
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        context = StepContext(step, node.rank, node.size, training.rand)
        gradient, sent = await exchange(node, gradient, sent, context, training.weights)
        parameters, state = await node.compute(update.at(step), parameters, gradient, state, 1.0, donate=True)
        node.commit(step + 1, loss, {"parameters": parameters, "optimizer": state}, {"exchange": sent})
    return parameters
