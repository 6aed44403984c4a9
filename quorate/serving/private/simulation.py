"""Simulates private prediction with a run's model.

The simulation gives the predicted classes, and their cost on given machines and links.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import zip_longest

import torch
from torch import Tensor, nn

from quorate.core.cluster import Cluster
from quorate.core.errors import DataError, RunError
from quorate.core.units import size
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.privacy.private_prediction import layers
from quorate.privacy.private_prediction.conversion import choose_classes, convert_model, ends_with_sigmoid
from quorate.privacy.private_prediction.protocol import LIMIT, require_inputs
from quorate.privacy.private_prediction.rounding import compute_rounded_outputs
from quorate.privacy.two_party import plan as two_party_plan
from quorate.privacy.two_party.protocol import require_classes
from quorate.programs.private_prediction import two_parties
from quorate.programs.private_prediction.roles import CLIENT, FIRST, OWNER, RANKS, Offer, Outcome, private_prediction
from quorate.runs import run_folder
from quorate.runs.final_model import Final
from quorate.serving.prediction_protocols import PredictionProtocol
from quorate.tasks import logits

_NUMBERS = 1 << 20  # elements of the largest layer's output in a batch; they need a few hundred MB
_MOST = 1000
_MOST_CHANGED = 0.01  # the share of test inputs whose class rounding may change
_MOST_DEFAULT_BYTES = 100 * 10**9  # of a two-party simulation that was not asked for by name: about half an hour


@dataclass(frozen=True)
class Simulated:
    """A simulated private prediction.

    Args:
        classes: (n,), as the client learns them.
        seconds: virtual seconds until the client has all classes, with the computing times of this machine.
        sent_bytes: bytes sent by all ranks.
        dealt_bytes: the part of `sent_bytes` that the model's owner sends before the inputs are known; 0 for two
            parties.
        rounds: communication rounds for each batch, between the servers or between the two parties.
        batch: inputs in a batch.
        protocol: The protocol that was simulated.
    """

    classes: Tensor
    seconds: float
    sent_bytes: int
    dealt_bytes: int
    rounds: int
    batch: int
    protocol: PredictionProtocol = PredictionProtocol.THREE_PARTY

    def facts(self) -> dict[str, float]:
        """Return the costs by name."""
        names = ("seconds", "sent_bytes", "dealt_bytes", "rounds", "batch")
        return {name: getattr(self, name) for name in names}

    def summary(self) -> list[str]:
        """Return the costs as lines of text."""
        if self.protocol is PredictionProtocol.TWO_PARTY:
            return [
                f"simulated with a client and the model's owner: {self.seconds:.3f} virtual seconds,"
                f" {self.rounds} rounds per batch of {self.batch}",
                f"{size(self.sent_bytes)} sent, {size(self.sent_bytes // len(self.classes))} per input",
                "private only if both follow the protocol (semi-honest); no third party has audited it",
            ]
        online = self.sent_bytes - self.dealt_bytes
        return [
            f"simulated with a client, two servers and the model's owner: {self.seconds:.3f} virtual seconds,"
            f" {self.rounds} rounds per batch of {self.batch}",
            f"{size(online)} sent for the inputs, {size(self.dealt_bytes)} sent in advance by the owner",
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
    for part in x.split(offered.batch):  # the servers can't notice values out of range
        batch_size(final.module, part.to(next(final.module.parameters(), part).dtype))
    trace = Trace(RANKS)
    simulator = Simulator(
        RANKS, _with_measured_speed(cluster or run_folder.read_run_recipe(final.run).cluster), trace=trace
    )
    given: dict[int, Tensor | Offer] = {CLIENT: x, OWNER: offered}
    outcomes: list[Outcome] = simulator.run(lambda node: private_prediction(node, given.get(node.rank)))
    classes = outcomes[CLIENT].classes
    assert classes is not None
    dealt = trace.sent_bytes[OWNER]
    return Simulated(classes, simulator.clock, trace.bytes, dealt, outcomes[FIRST].rounds, min(offered.batch, len(x)))


def simulate_two_parties(final: Final, x: Tensor, cluster: Cluster | None = None) -> Simulated:
    """Predict the classes of inputs (n, ...) in a simulation of the client and the model's owner.

    Args:
        cluster: The machines and links of ranks 0 and 1; None: those of the run's recipe.

    Raises:
        RunError: naming a layer that is not supported, or that computes too large numbers.
        DataError: if an input, or a value that the model computes from it, is too large or not finite.
    """
    offered, trace = offer(final), Trace(two_parties.RANKS)
    plan = plan_two_parties(offered, x)
    machines = _with_measured_speed(cluster or run_folder.read_run_recipe(final.run).cluster)
    simulator = Simulator(two_parties.RANKS, machines, trace=trace)
    outcome, _ = simulator.run(lambda node: two_parties.two_party_prediction(node, offered if node.rank else x))
    assert outcome.classes is not None
    require_classes(outcome.classes)
    batch = min(plan.batch_size(), len(x))
    return Simulated(
        outcome.classes, simulator.clock, trace.bytes, 0, outcome.rounds, batch, PredictionProtocol.TWO_PARTY
    )


def plan_two_parties(offered: Offer, x: Tensor) -> two_party_plan.Plan:
    """Return the plan of a two-party prediction for inputs (n, ...).

    Raises:
        RunError: if the protocol can't compute the model.
        DataError: if it can't take the inputs.
    """
    plan = two_party_plan.plan_model(offered.model, offered.shape, offered.largest_input)
    two_party_plan.require_inputs(plan, x)
    return plan


def find_two_party_obstacle(offered: Offer, x: Tensor, cluster: Cluster | None) -> str | None:
    """Return why a simulation uses the three-party protocol unless told otherwise; None if it uses two parties."""
    groups = (
        [] if cluster is None else [each.ranks for each in cluster.node] + [each.ranks for each in cluster.site or ()]
    )
    if any(rank in group for group in groups for rank in range(two_parties.RANKS, RANKS)):
        return "the cluster describes rank 2 or 3"
    try:
        total = plan_two_parties(offered, x).estimate_bytes() * len(x)
    except (RunError, DataError) as error:
        return error.problem
    return f"two parties would send about {size(total)}" if total > _MOST_DEFAULT_BYTES else None


def _with_measured_speed(cluster: Cluster) -> Cluster:
    """Return a copy of a cluster with the same links, no events, and machines that compute as fast as this one."""
    nodes = tuple(each.model_copy(update={"seconds_per_sample": None}) for each in cluster.node)
    return cluster.model_copy(update={"seconds_per_sample": "measured", "node": nodes, "event": ()})


def offer(final: Final, log: Callable[[str], None] = lambda text: None) -> Offer:
    """Check that a run's model suits private prediction, and return it as the owner's `Offer`.

    Args:
        log: Receives the number of test inputs whose class the rounding changes, if there are a few.

    Raises:
        RunError: naming a layer that is not supported, or that computes too large numbers; or if the test data
            are missing, or the protocols would change their classes.
    """
    if not len(final.task.test) and not final.task.train.absent:  # a regression fits all rows
        final = final._replace(task=replace(final.task, test=final.task.train))
    require_test_data(final)
    x, _ = next(iter(final.task.test.batches(_MOST)))
    if not isinstance(x, Tensor):
        raise RunError("private prediction takes one tensor as input, and this model takes several")
    convert_model(final.module, x.shape[1:])
    with torch.no_grad():
        is_single = final.module(x[:1].clone()).numel() == 1
    if is_single:
        require_binary_classifier(final)
    batch = batch_size(final.module, x)
    if note := require_same_classes(final.module, x, batch):
        log(note)
    return Offer(final.module, tuple(x.shape[1:]), batch, float(x.abs().max()))


@torch.no_grad()
def require_binary_classifier(final: Final) -> None:
    """Raise unless the model has a single output that decides between two classes.

    The labels must be 0 and 1, or -1 and 1. Without a final `Sigmoid`, the loss must treat the output as a logit.

    Raises:
        RunError: if it is a regression model.
    """
    x, y = next(iter(final.task.test.batches(_MOST)))
    labels, outputs = set(y.unique().tolist()), logits(final.module(x.clone()))
    is_binary = outputs.numel() == y.numel() == len(x) and (labels <= {0, 1} or labels <= {-1, 1})
    if is_binary and -1 not in labels and not ends_with_sigmoid(final.module):
        # A regression on 0 and 1 has its boundary at 0.5, not at 0. Its loss grows beyond an output of 1.
        try:
            near, far = (final.task.loss(torch.full_like(outputs, each), torch.ones_like(y)) for each in (1.0, 3.0))
            is_binary = bool(far <= near)
        except (RuntimeError, ValueError):  # the loss takes only probabilities
            is_binary = False
    if not is_binary:
        raise RunError(
            "private prediction is for classifiers, and this model predicts numbers",
            "one output for each class, with integer labels; or one logit, with the labels 0 and 1, or -1 and 1",
        )


def require_test_data(final: Final) -> None:
    """Raise if a run's test data are missing.

    Raises:
        RunError: naming the option for their folder.
    """
    if not len(final.task.test):
        raise RunError(
            f"private prediction first checks the model on its test data, and those of `{final.run}` are missing",
            "--data FOLDER, with the files of the training run; a table needs `test` above 0, or `test_file`",
        )


@torch.no_grad()
def require_same_classes(model: nn.Module, x: Tensor, batch: int) -> str:
    """Check that fixed-point rounding keeps the model's predicted classes, which a client can't check itself.

    Returns a note if a few differ, as near ties do; otherwise "".

    Args:
        x: The model's test inputs (n, ...).
        batch: The number of inputs that are computed together.

    Raises:
        RunError: if more than one input, and more than 1 % of them, get another class.
    """
    changed, parts = 0, layers.extract_layers(convert_model(model, x.shape[1:]), owner=True)
    for part in x.split(batch):
        plain = model(part.clone())  # which may work in place
        if plain.dim() != 2 and plain.numel() != len(part):
            return ""  # the protocols refuse such a model
        changed += int((compute_rounded_outputs(parts, part).argmax(1) != choose_classes(model, plain)).sum())
    problem = (
        f"private prediction changes the class of {changed} of {len(x)} test inputs: it rounds weights and values to"
        " multiples of 0.000015, and runs no forward hooks"
    )
    if changed > max(1, _MOST_CHANGED * len(x)):
        raise RunError(problem, "train with inputs scaled to about 1, so that the weights are not tiny; remove hooks")
    return problem if changed else ""


@torch.no_grad()
def batch_size(model: nn.Module, x: Tensor) -> int:
    """Return how many inputs to compute together so that they fit into memory, and check the activations' range.

    Args:
        x: sample inputs (n, ...), on which the magnitude of each layer's outputs is checked.

    Raises:
        RunError: naming a layer whose outputs are too large for fixed-point numbers.
    """
    numbers = x[:1].numel()
    named = [each for each in model.named_modules(remove_duplicate=False) if not isinstance(each[1], nn.Sequential)]
    for (name, module), following in zip_longest(named, [module for _, module in named[1:]]):
        x = module(x.clone())  # which may work in place
        if isinstance(following, nn.BatchNorm1d | nn.BatchNorm2d):  # the protocols compute both as one layer
            continue
        largest, numbers = float(x.abs().max()), max(numbers, x[:1].numel())
        if not largest < LIMIT:
            raise RunError(
                f"layer {name} of this model, {module}, computes numbers up to {largest:g}, and private prediction"
                f" takes those below {LIMIT:g}",
                "train with normalised inputs, or a larger l2 penalty",
            )
    return max(8, min(_MOST, _NUMBERS // numbers))
