"""A user's own parts, as somebody wrote them for Quorate 0.1, with today's module paths and names.

All numbers are small multiples of powers of two, so that nothing is rounded: every machine computes the same bits.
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
from quorate.exchange.topologies import Neighbors
from quorate.programs import Plan, with_plan
from quorate.tasks import Data, Task, accuracy
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Period, stateful
from quorate.training.training import Training


class Center(nn.Module):
    """One point; its prediction is the same for every sample."""

    def __init__(self):
        super().__init__()
        self.point = nn.Parameter(torch.zeros(8))

    def forward(self, x):
        return self.point.expand(len(x), -1)


def distance(output, y):
    return (output - nn.functional.one_hot(y, 8) * 4).square().sum(1).mean() / 2


def points(*, n: int = 256) -> Task:
    y = torch.arange(n) * 5 % 8 * (torch.arange(n) % 3 > 0)
    data = Data(torch.arange(n, dtype=torch.float32)[:, None], y, key=torch.arange(n) % 16)
    return Task(model=Center, loss=distance, train=data, test=data, metrics={"accuracy": accuracy})


@dataclass(frozen=True)
class Doubled(Plain):
    """Send an update times a power of two."""

    power: int = 1

    def wire(self, before: MessageProperties) -> MessageProperties:
        require(before.number == "real", "doubles real numbers", "put it first")
        return replace(before, l2_bound=before.l2_bound * 2**self.power)

    def bound(self, d: int) -> float:
        return 0.0

    def encode(self, x, state, at: StepContext):
        return x.mul_(2**self.power), (), {"sent": torch.tensor(at.step)}

    def init(self, like):
        return {"sent": torch.tensor(-1)}

    def decode(self, head, side, like, at: StepContext):
        return head / 2**self.power


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: n - 1)
def lowest(updates, weights=None, *, f: int):
    """Take the smallest value in every coordinate."""
    return updates.min(0).values


@dataclass(frozen=True)
class Shifted(Attack):
    """Add one to the honest mean."""

    def forge(self, seen: AdversaryView):
        return seen.known[0] + 1


def now_and_then(step: int, *, tau: int = 3) -> bool:
    return step % tau == 0


def pairs(rank: int, size: int, step: int) -> Neighbors:
    other = rank ^ 1
    return [(rank, 1.0)] if other >= size else [(min(rank, other), 0.5), (max(rank, other), 0.5)]


@with_plan(
    lambda size, **_: Plan(
        trainers=size, collective=True, uses_point_to_point=False, summary=(("steps", "with a pause"),)
    )
)
async def own_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    period: Period,
    steps: int,
    batch: int = 8,
    learning_rate: LearningRate = constant,
):
    """Synchronous SGD that averages gradients in some steps only, and leaves out the others."""
    assert exchange.message_bytes(training.initial()) == 4 * training.layout.numel
    assert exchange.uses_all_reduce != exchange.needs_individual_updates
    assert not exchange.runs_own_collective
    timed = stateful(period)
    update, initial = optimizer.update(training.layout), training.initial()
    start, shared, own = node.restore(
        {"parameters": initial, "optimizer": {}, "period": timed.init()}, {"exchange": exchange.init(initial)}
    )
    parameters, state, said = leaf(shared, "parameters"), branch(shared, "optimizer"), branch(own, "exchange")
    for step in range(start, steps):
        samples = training.batch(node.rank, step, batch)
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        if timed.due(branch(shared, "period"), step + 1):
            at = StepContext(step, node.rank, node.size, training.rand)
            gradient, said = await exchange(node, gradient, said, at, training.weights)
            factor = learning_rate(step, node.size)
            parameters, state = await node.compute(update, parameters, gradient, state, factor, donate=True)
        node.commit(
            step + 1,
            loss,
            {"parameters": parameters, "optimizer": state, "period": branch(shared, "period")},
            {"exchange": said},
        )
    return parameters
