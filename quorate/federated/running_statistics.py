"""Keeps a model's running statistics, and its other changing buffers, an average of the clients' values.

They travel as the last entries of broadcasts and updates, but are no gradients: a compressed, stale or forged
difference can make a variance negative, and with it all outputs NaN. So they bypass codecs, and the server corrects
them after each step. Runs that began before version 0.5 keep treating them like parameters.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import cast

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.trees import Tree, leaf
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms import Algorithm, Averaging
from quorate.federated.algorithms.common.personal_layers import PersonalLayers, find_last_entry
from quorate.training.training import Training


def adapt_to_model(
    training: Training, algorithm: Algorithm, uplink: Exchange, downlink: Exchange
) -> tuple[Algorithm, Exchange, Exchange]:
    """Return the algorithm and both exchanges, set up for the model's buffers; a second call changes nothing."""
    if isinstance(algorithm, PersonalLayers):
        algorithm = cast(Algorithm, _resolve_personal_layers(training, algorithm))
    layout = training.layout
    if not layout.buffers:
        return algorithm, uplink, downlink
    if training.task.rules.before_0_5:
        return algorithm, replace(uplink, layout=None), downlink
    initial = training.initial()
    updates = algorithm.says(initial, layout)
    broadcast = algorithm.broadcast(initial, algorithm.init(initial), layout)
    uplink = _locate_buffers(uplink, updates.values(), algorithm, layout)
    downlink = _locate_buffers(downlink, broadcast.values(), algorithm, layout)
    return algorithm, uplink, downlink


def _resolve_personal_layers(training: Training, algorithm: PersonalLayers) -> PersonalLayers:
    """Name the personal layers where they depend on the run: in an old one, and if clients keep their buffers."""
    layout = training.layout
    if training.task.rules.before_0_5:
        return replace(algorithm, personal_layers=algorithm.personal_layers or (find_last_entry(layout),))
    if not layout.buffers or training.task.buffers.name != "local":
        return algorithm
    buffers = [name.removeprefix("model.") for name in layout.buffer_views(training.initial())]
    names = dict.fromkeys([*algorithm._list_personal(layout), *buffers])
    return replace(algorithm, personal_layers=tuple(names))


def _locate_buffers(exchange: Exchange, tensors: Collection[Tensor], algorithm: Algorithm, layout: Layout) -> Exchange:
    """Give an exchange the layout of those of its tensors that end with buffers: the model, or its shared layers."""
    sent = None
    for like in tensors:
        if len(like) == layout.numel:
            sent = Layout(layout.places, layout.numel, layout.dtype, layout.buffers)
        elif isinstance(algorithm, Averaging) and algorithm.buffers(like, layout):
            buffers = algorithm.buffers(like, layout)
            trained = len(like) - buffers
            places = (("parameters", torch.Size([trained]), 0), ("buffers", torch.Size([buffers]), trained))
            sent = Layout(places, len(like), layout.dtype, buffers)
    return replace(exchange, layout=sent, _sends_other_tensors=True)


class ServerBuffers:
    """Corrects the buffers of the global model after a step.

    Args:
        max_staleness: number of model updates by which a reply may be late.
    """

    def __init__(self, training: Training, max_staleness: int) -> None:
        self._layout = training.layout
        self._max_staleness = max_staleness
        self._is_active = self._layout.buffers > 0 and not training.task.rules.before_0_5
        self._are_constant = self._is_active and training.task.buffers.name in ("local", "frozen")
        self._sent: dict[int, Tensor] = {}  # the buffers of recent broadcasts, by the first round that had them

    def state(self) -> Tree:
        """Return the buffers from which late replies may have started, for a checkpoint."""
        return {str(round): values for round, values in self._sent.items()}

    def load(self, state: Tree) -> None:
        """Restore a state that `state` returned."""
        self._sent = {int(round): leaf(state, round).clone() for round in state}

    def copy(self, parameters: Tensor) -> Tensor:
        """Return a copy of the buffers in the flat parameters (d,)."""
        return parameters[len(parameters) - self._layout.buffers :].clone()

    def record_broadcast(self, round: int, parameters: Tensor) -> None:
        """Remember the buffers that clients receive in a round, if their replies may be late."""
        if not self._is_active or not self._max_staleness:
            return
        values = self.copy(parameters)
        if self._sent and torch.equal(values, self._sent[max(self._sent)]):
            return
        self._sent[round] = values
        if len(self._sent) > self._max_staleness + 1:
            del self._sent[min(self._sent)]

    def correct(self, parameters: Tensor, before: Tensor, rounds: Sequence[int], weights: Sequence[float]) -> None:
        """Correct the buffers in the parameters (d,) in place, after the clients' updates were subtracted.

        Args:
            before: the buffers before the step.
            rounds: the round of each reply's request.
            weights: the factor of each reply in the step.
        """
        if not self._is_active:
            return
        buffers = parameters[-self._layout.buffers :]
        if self._are_constant:
            buffers.copy_(before)
            return
        for round, weight in zip(rounds, weights, strict=True):
            earlier = [each for each in self._sent if each <= round]
            if earlier:  # a late update is relative to the buffers that its client has received
                buffers.add_(self._sent[max(earlier)] - before, alpha=weight)
        previous = self._layout.buffer_views(before)
        for name, values in self._layout.buffer_views(parameters).items():
            if name.endswith("running_var"):  # no average of true variances is negative
                values.copy_(torch.where(values.real < 0, previous[name], values))
