"""Code shared by a federation's server and clients: size limits of message tensors, and loading the task."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from quorate.core.errors import RunError
from quorate.core.log import log_to_stderr as log_to_stderr
from quorate.core.messages import Message
from quorate.core.prng import Rand
from quorate.federated.client import Client
from quorate.federated.pooled_measures import SUMS
from quorate.federated.scoring import is_score
from quorate.federated.statistics import is_study_request
from quorate.privacy.secure_aggregation import KINDS
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.partitions.iid import iid
from quorate.training.training import Training


def require_federated(recipe: Recipe) -> None:
    """Reject a recipe whose program is not federated, or that sets the device, which each site must choose itself.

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
    """Return a function from a request's kind to templates of the largest tensors that its reply may contain."""
    of_training = _limit_training_replies(clients)

    def limits(kind: str) -> Mapping[str, Message]:
        if is_score(kind):
            return clients._scoring.format.describe_reply()
        if is_study_request(kind):
            return clients.statistics.describe_reply(kind)
        return of_training(kind)

    return limits


def _limit_training_replies(clients: Client) -> Callable[[str], Mapping[str, Message]]:
    """Return a function from a request's kind to its largest reply tensors, for requests other than statistics."""
    if (protected := clients.protected) is not None:
        opening = {} if clients.openings is None else clients.openings.describe(protected)
        return lambda kind: {**protected.reply_like(kind), **(opening if kind == "train" else {})}
    training = clients.training
    likes = clients.algorithm.says(training.initial(), training.layout)
    train = {name: clients.uplink.emits(like) for name, like in likes.items()}
    train |= {} if clients.pooled is None else {SUMS: (clients.pooled.zeros(),)}
    return lambda kind: train if kind == "train" else {}


def request_limits(clients: Client) -> Callable[[str], Mapping[str, Message]]:
    """Return a function from a request's kind to templates of the largest tensors that the request may contain."""

    def limits(kind: str) -> Mapping[str, Message]:
        """Return templates of the largest tensors that a request of this kind may contain, by message name."""
        clients.require_known(kind)
        if is_study_request(kind) and not is_score(kind):
            return clients.statistics.describe_request(kind)
        protected = clients.protected
        if protected is not None and kind in KINDS:
            return protected.request_like(kind)
        announced = protected.announcement if protected is not None and kind == "train" else {}
        likes = clients.broadcast_templates(kind)
        encoded = {name: clients.downlink.emits(like) if kind == "train" else (like,) for name, like in likes.items()}
        return encoded | dict(announced)

    return limits


def load_federated_training(recipe: Recipe, data: Path | None, clients: int | None = None) -> Training:
    """Load the task with the data that a server evaluates on, or that a client owns.

    Args:
        clients: the number of clients among which the recipe's partition splits the training data; None: one shard.
    """
    partition, size = (iid, 1) if clients is None else (recipe.partition, clients)
    training = Training(recipe.task(data), partition, size, Rand(recipe.seed))
    training.gradient.adopt(training.initial())  # the module needs no copy of its own
    return training


Log = Callable[[str], None]
"""A callback that receives each event as a line of text."""
