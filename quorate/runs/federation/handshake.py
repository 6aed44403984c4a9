"""Common parts of a federation's server and clients: the agreement on tensors, and the task."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from quorate.core.errors import RunError
from quorate.core.log import log_to_stderr as log_to_stderr
from quorate.core.messages import Message
from quorate.core.prng import Rand
from quorate.federated.client import Client
from quorate.federated.pooled_measures import SUMS
from quorate.federated.statistics import is_of_study
from quorate.privacy.secure_aggregation import KINDS
from quorate.runs.federation.agreement import configuration as configuration
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.partitions.iid import iid
from quorate.training.training import Training


def require_federated(recipe: Recipe) -> None:
    """Refuse a recipe that is not of a federation, or that would choose the device for its sites.

    Raises:
        RunError: with the name of its program, or the device.
    """
    if not recipe.plan(recipe.workers).federated:
        name = recipe.tables["program"]["name"]
        raise RunError(f"`{name}` is not a federated program", 'name = "federated" in [program]')
    if recipe.processes.device != "cpu":
        raise RunError(
            f'the recipe has `device = "{recipe.processes.device}"`, but each site of a federation chooses its own',
            "leave it out of [processes], and give --device to `quorate federation join` or `attend`",
        )


def reply_limits(clients: Client) -> Callable[[str], Mapping[str, Message]]:
    """Return the largest tensors that replies may have, by the kind of request."""
    of_training = _limit_training_replies(clients)
    return lambda kind: clients.statistics.describe_reply(kind) if is_of_study(kind) else of_training(kind)


def _limit_training_replies(clients: Client) -> Callable[[str], Mapping[str, Message]]:
    if (protected := clients.protected) is not None:
        opening = {} if clients.openings is None else clients.openings.describe(protected)
        return lambda kind: {**protected.reply_like(kind), **(opening if kind == "train" else {})}
    training = clients.training
    likes = clients.algorithm.says(training.initial(), training.layout)
    train = {name: clients.uplink.emits(like) for name, like in likes.items()}
    train |= {} if clients.pooled is None else {SUMS: (clients.pooled.zeros(),)}
    return lambda kind: train if kind == "train" else {}


def request_limits(clients: Client) -> Callable[[str], Mapping[str, Message]]:
    """Return the largest tensors that requests may have, by their kind."""

    def limits(kind: str) -> Mapping[str, Message]:
        clients.require_known(kind)
        if is_of_study(kind):
            return clients.statistics.describe_request(kind)
        protected = clients.protected
        if protected is not None and kind in KINDS:
            return protected.request_like(kind)
        announced = protected.announcement if protected is not None and kind == "train" else {}
        likes = clients.broadcast_templates(kind)
        encoded = {name: clients.downlink.emits(like) if kind == "train" else (like,) for name, like in likes.items()}
        return encoded | dict(announced)

    return limits


def training_of(recipe: Recipe, data: Path | None, clients: int | None = None) -> Training:
    """Load the task with the data that a server evaluates on, or that a client owns.

    Args:
        clients: partition the training data among so many by the recipe; None: it is one shard.
    """
    partition, size = (iid, 1) if clients is None else (recipe.partition, clients)
    training = Training(recipe.task(data), partition, size, Rand(recipe.seed))
    training.gradient.adopt(training.initial())  # the module needs no copy of its own
    return training


Log = Callable[[str], None]
"""Is called with each event, as a line of text."""
