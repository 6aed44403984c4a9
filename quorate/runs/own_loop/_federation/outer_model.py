"""The server's model and outer optimizer.

The server applies its own changes as the workers decode them. So all hold the same bits, whatever the codec.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.messages import Message
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.engines.grpc.server_storage import StoredReply
from quorate.exchange.aggregation import combine
from quorate.exchange.aggregators import is_robust, runtime_arguments
from quorate.runs.own_loop._federation.messages import HISTORY, UPDATE, Report, compute_crc, name_change
from quorate.runs.own_loop._federation.setup import Setup

_LARGEST = 1e15  # entry of an update; sums and squares of larger ones may overflow


@dataclass(frozen=True)
class Contribution:
    """A worker's update, whose tensors are on the disk."""

    reply: StoredReply
    report: Report

    def has(self, name: str) -> bool:
        """Return whether the reply holds a message."""
        return any(spec.name == name for spec in self.reply.specs)


class OuterModel:
    """The model of a run, from a `state` that has at least the branch `model`."""

    def __init__(self, setup: Setup, state: Tree, version: int) -> None:
        self._settings = setup.settings
        self._uplink, self._downlink = setup.settings.build_exchanges(setup.make_layout())
        self._optimizer = setup.settings.build_outer_optimizer()
        state = map_tree(Tensor.clone, state)
        self.version = version
        self.tensors = {name: leaf(branch(state, "model"), name) for name in setup.make_templates()}
        """The flat parts of the model. They are replaced, not changed, since requests may still hold them."""
        self.checksum = compute_crc(self.tensors)
        self._outer_state = branch(state, "outer") or self._optimizer.init(self.tensors["parameters"])
        self._codec_state = branch(state, "downlink") or self._downlink.init(self.tensors["parameters"])
        self._last_aggregate = leaf(state, "last") if "last" in state else None
        self._changes: dict[int, Message] = {}
        self._buffers_version = version

    def get_state(self) -> Tree:
        """Return all that the server needs after a crash."""
        state: dict[str, Tensor | Tree] = {
            "model": self.tensors,
            "outer": self._outer_state,
            "downlink": self._codec_state,
        }
        if self._last_aggregate is not None:
            state["last"] = self._last_aggregate
        return state

    def select_messages(self, version: int) -> Mapping[str, Message]:
        """Return what a worker lacks that has a version of the model."""
        if version == self.version:
            return {}
        if version not in self._changes:
            return {name: (each,) for name, each in self.tensors.items()}
        messages = {name_change(each): self._changes[each] for each in range(version, self.version)}
        messages["statistics"] = (self.tensors["statistics"],)
        if version < self._buffers_version:
            messages["buffers"] = (self.tensors["buffers"],)
        return messages

    def _decode(self, reply: StoredReply) -> Tensor:
        context = self._settings.make_context(reply.round, reply.client)
        return self._uplink.decode(reply.message(UPDATE), self.tensors["parameters"], context)

    def find_problem(self, reply: StoredReply) -> str | None:
        """Return why an update can't be used; None if it can."""
        try:
            tensors = [self._decode(reply), *reply.message("statistics")]
        except (QuorateError, LookupError, RuntimeError) as error:
            return f"it can't be decoded: {error}"
        if not all(abs(bound) < _LARGEST for each in tensors if len(each) for bound in each.aminmax()):
            return "it holds NaN or huge values"
        return None

    def update(self, contributions: Sequence[Contribution], uses_optimizer: bool) -> None:
        """Make the next version of the model, by the outer optimizer or by plain averaging."""
        parameters = self.tensors["parameters"]
        change, others = self._aggregate(contributions)
        if uses_optimizer:
            stepped, self._outer_state = self._optimizer.step(parameters.clone(), change, self._outer_state)
            change = torch.sub(parameters, stepped, out=stepped)
        context = self._settings.make_context(self.version)
        message, self._codec_state = self._downlink.encode(change, self._codec_state, context)
        decoded = self._downlink.decode(tuple(each.clone() for each in message), parameters, context)
        self.tensors = self.tensors | others | {"parameters": parameters - decoded}
        self.checksum = compute_crc(self.tensors)
        self._changes[self.version] = message
        self._changes.pop(self.version - HISTORY, None)
        self.version += 1
        if "buffers" in others:
            self._buffers_version = self.version

    def _aggregate(self, contributions: Sequence[Contribution]) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the outer gradient (d,), and the new values of the model's other parts."""
        replies = [each.reply for each in contributions]
        statistics = torch.stack([each.message("statistics")[0] for each in replies])
        aggregator = self._settings.build_aggregator(len(replies))
        if is_robust(aggregator):
            updates = [self._decode(each) for each in replies]
            context = self._settings.make_context(self.version)
            total = combine(aggregator, updates, None, context, range(len(replies)), last=self._last_aggregate)
            if "last" in runtime_arguments(aggregator):
                self._last_aggregate = total.clone()
            return total, {"statistics": statistics.median(0).values}
        weights = self._compute_weights(contributions)
        total = torch.zeros_like(self.tensors["parameters"])
        for reply, weight in zip(replies, weights, strict=True):
            total.add_(self._decode(reply), alpha=weight)
        others = {"statistics": statistics.new_tensor(weights) @ statistics}
        with_buffers = [each.reply for each in contributions if each.has("buffers")]
        if with_buffers:
            others["buffers"] = with_buffers[0].message("buffers")[0].clone()
        return total, others

    def _compute_weights(self, contributions: Sequence[Contribution]) -> list[float]:
        """Weight updates by their steps, and late ones less, as FedBuff does; the weights sum to 1."""
        counts = [each.report.steps / (1 + self.version - each.reply.round) ** 0.5 for each in contributions]
        if not any(counts):
            counts = [1.0] * len(counts)
        return [each / sum(counts) for each in counts]
