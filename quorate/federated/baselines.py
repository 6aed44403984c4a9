"""Baselines of federated learning: local training of each client, and centralised training on pooled data."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.trees import Tree
from quorate.federated.local import Local, LocalWork, Train
from quorate.training.lr_schedules import LearningRate

LocalView = Callable[[int, int, Tensor, Mapping[str, float]], Local]
"""Returns a client's view of a round, given client, round, shard and numbers; see `Client.local`."""
SEGMENTS = 20
"""Maximum number of segments of the training on pooled data; the optimizer state is reset in each, as in a round."""


def train_locally(
    local: LocalView,
    learning_rate: LearningRate,
    clients: Sequence[tuple[int, Tensor]],
    times: int,
    rounds: int,
    train: Train,
) -> list[Tensor | QuorateError]:
    """Train each client on its own samples only, from the initial parameters.

    Args:
        local: function that returns a client's view of a round, which plans its local work.
        learning_rate: learning-rate schedule by round; the repetitions are spread evenly over the rounds.
        clients: each client's number, and the (n,) indices of its samples.
        times: repetitions of a round's local epochs.
        rounds: number of rounds of the federated run.
        train: function that executes local work.

    Returns:
        Per client its parameters (d,), or the error that ended its training.
    """
    models: list[Tensor | QuorateError] = [local(client, 0, shard, {}).initial for client, shard in clients]
    states: list[Tree] = [{} for _ in clients]
    for time in range(times):
        works: dict[int, LocalWork] = {}
        for place, start in enumerate(models):
            if isinstance(start, Tensor):
                client, shard = clients[place]
                view = local(client, time, shard, {})
                view = replace(view, numbers={"factor": learning_rate(time * rounds // times, view.clients)})
                work = view.work(start, purpose="alone")
                works[place] = replace(work, rounds_before=time * rounds // times, state=states[place])
        for place, trained in zip(works, train(list(works.values())), strict=True):
            models[place] = trained if isinstance(trained, QuorateError) else trained.parameters
            states[place] = {} if isinstance(trained, QuorateError) else trained.state
    return [_divergence_error() if isinstance(each, Tensor) and not each.isfinite().all() else each for each in models]


def _divergence_error() -> QuorateError:
    return QuorateError("the parameters are not finite", "lower the learning rate")


def segments(rounds: int) -> int:
    """Return the number of segments of the training on pooled data."""
    return max(1, min(SEGMENTS, rounds))


def train_centrally(
    local: Local,
    learning_rate: LearningRate,
    parameters: Tensor,
    samples: int,
    rounds: int,
    train: Train,
    first: int = 0,
    keep: Callable[[int, Tensor], None] = lambda segment, parameters: None,
) -> Tensor:
    """Train on the pooled data of all clients, with as many per-sample gradients as the federated run.

    Args:
        local: a client's view of a round whose shard is all clients' samples together.
        learning_rate: learning-rate schedule by round; the segments are spread evenly over the rounds.
        parameters: (d,) parameters after the segments that are already complete.
        samples: total number of per-sample gradients.
        rounds: number of rounds of the federated run.
        train: function that executes local work.
        first: number of completed segments.
        keep: callback that receives the number of completed segments and the parameters.

    Returns:
        The parameters (d,).

    Raises:
        QuorateError: if training fails.
    """
    count, batch = segments(rounds), local.settings.batch
    size = local.samples if batch == "full" else min(batch, local.samples)
    of_round = 1 if batch == "full" else max(1, local.samples // (local.clients * batch))
    scheduled = rounds * local.settings.epochs * of_round  # the steps of an average client's scheduler
    for segment in range(first, count):
        share = samples * (segment + 1) // count - samples * segment // count
        steps = math.ceil(share / size)
        if steps == 0:
            continue
        orders = []
        for epoch in range(math.ceil(steps * size / local.samples)):
            generator = local.rand.fold("pooled", segment, epoch).generator()
            orders.append(local.shard[torch.randperm(local.samples, generator=generator)])
        work = LocalWork(
            parameters,
            tuple(orders),
            batch,
            local.settings.optimizer,
            local.rand,
            ("forward", "pooled", segment),
            learning_rate(segment * rounds // count, local.clients),
            max_steps=steps,
            smallest_batch=local.smallest_batch,
            scheduler_steps=[(segment * steps + step) * scheduled // (count * steps) for step in range(steps)],
        )
        (trained,) = train([work])
        if isinstance(trained, QuorateError):
            raise trained
        parameters = trained.parameters
        if not parameters.isfinite().all():
            raise _divergence_error()
        keep(segment + 1, parameters)
    return parameters
