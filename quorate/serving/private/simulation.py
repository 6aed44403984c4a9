"""Private predictions with a run's model, simulated: classes, and what they cost on given machines and links."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from quorate.core.cluster import Cluster
from quorate.core.errors import RunError
from quorate.core.units import size
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.privacy.private_prediction import layers
from quorate.privacy.private_prediction.protocol import LIMIT, require_inputs
from quorate.programs.private_prediction.roles import CLIENT, FIRST, OWNER, RANKS, Offer, Outcome, private_prediction
from quorate.runs import run_folder
from quorate.runs.final_model import Final

_NUMBERS = 1 << 20  # of the largest layer, computed together: they need some hundred MB
_MOST = 1000


@dataclass(frozen=True)
class Simulated:
    """A simulated private prediction.

    Args:
        classes: (n,), as the client learns them.
        seconds: virtual ones until the client has them all, with the computing times of this machine.
        sent_bytes: by all ranks.
        dealt_bytes: of these, by the model's owner: before inputs are known.
        rounds: between the servers, for each batch.
        batch: inputs in a batch.
    """

    classes: Tensor
    seconds: float
    sent_bytes: int
    dealt_bytes: int
    rounds: int
    batch: int

    def facts(self) -> dict[str, float]:
        """Return the costs by name."""
        names = ("seconds", "sent_bytes", "dealt_bytes", "rounds", "batch")
        return {name: getattr(self, name) for name in names}

    def summary(self) -> list[str]:
        """Return the costs in words."""
        online = self.sent_bytes - self.dealt_bytes
        return [
            f"simulated with a client, two servers and the model's owner: {self.seconds:.3f} virtual seconds,"
            f" {self.rounds} rounds per batch of {self.batch}",
            f"{size(online)} sent for the inputs, {size(self.dealt_bytes)} before by the owner",
        ]


def simulate(final: Final, x: Tensor, cluster: Cluster | None = None) -> Simulated:
    """Predict the classes of inputs (n, ...) in a simulation of all four ranks.

    Args:
        cluster: machines and links; None: those of the run's recipe.

    Raises:
        RunError: naming a layer that is not supported, or that computes too large numbers.
        DataError: if an input is too large, or not finite.
    """
    offered = offer(final)
    require_inputs(x)
    trace = Trace(RANKS)
    simulator = Simulator(RANKS, _measured(cluster or run_folder.recipe_of(final.run).cluster), trace=trace)
    given: dict[int, Tensor | Offer] = {CLIENT: x, OWNER: offered}
    outcomes: list[Outcome] = simulator.run(lambda node: private_prediction(node, given.get(node.rank)))
    classes = outcomes[CLIENT].classes
    assert classes is not None
    dealt = trace.sent_bytes[OWNER]
    return Simulated(classes, simulator.clock, trace.bytes, dealt, outcomes[FIRST].rounds, min(offered.batch, len(x)))


def _measured(cluster: Cluster) -> Cluster:
    """Return the links of a cluster, and machines that compute as fast as this one."""
    nodes = tuple(each.model_copy(update={"seconds_per_sample": None}) for each in cluster.node)
    return cluster.model_copy(update={"seconds_per_sample": "measured", "node": nodes, "event": ()})


def offer(final: Final) -> Offer:
    """Return a run's model as its owner offers it.

    Raises:
        RunError: naming a layer that is not supported, or that computes too large numbers.
    """
    layers.of(final.module, owner=False)
    x, _ = next(iter(final.task.test.batches(_MOST)))
    return Offer(final.module, tuple(x.shape[1:]), batch_size(final.module, x))


@torch.no_grad()
def batch_size(model: nn.Module, x: Tensor) -> int:
    """Return how many inputs are computed together, so that they fit into memory.

    Args:
        x: some inputs (n, ...), on which the size of the model's numbers is checked, too.

    Raises:
        RunError: naming a layer whose outputs are too large for fixed-point numbers.
    """
    numbers = x[:1].numel()
    for name, module in model.named_modules():
        if isinstance(module, nn.Sequential):
            continue
        x = module(x.clone())  # which may work in place
        largest, numbers = float(x.abs().max()), max(numbers, x[:1].numel())
        if not largest < LIMIT:
            raise RunError(
                f"layer {name} of this model, {module}, computes numbers up to {largest:g}, and private prediction"
                f" takes those below {LIMIT:g}",
                "train with normalised inputs, or a larger l2 penalty",
            )
    return max(8, min(_MOST, _NUMBERS // numbers))
