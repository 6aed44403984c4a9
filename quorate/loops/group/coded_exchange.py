"""Replaces a loop's gradients by their coded mean, whose buckets leave during the backward pass.

As in `gradient_exchange`, the step's last backward pass is only predicted, so its buckets are sent on trial. The last
one leaves when the loop reads a gradient. A rank whose gradients have changed meanwhile withdraws that bucket, and all
ranks then send again.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor

from quorate.core.host_copies import copy_to_device
from quorate.exchange.coded.buckets import Bucket, Piece, divide_model, has_sparse_rows, make_buckets
from quorate.exchange.exchange import Weights
from quorate.loops.group.backward_forecast import BackwardForecast
from quorate.loops.step.coded_sender import CodedSender, Verdict
from quorate.loops.step.gradients_view import GradientsView, Marks


class CodedExchange:
    """The exchanges of one optimizer's gradients; all ranks make the same calls, except for the notes.

    Args:
        node: The node of the processes that hold the same parameters.
        time_program: Returns a context whose time is not the script's own.
    """

    def __init__(
        self, gradients: GradientsView, node: Any, time_program: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._gradients = gradients
        self._node = node
        self._time_program = time_program
        self._forecast = BackwardForecast(gradients.parameters)
        self._sender: CodedSender | None = None
        self._divided: list[list[Piece]] = []
        self._buckets: list[Bucket] = []
        self._is_trial_open = False
        self._is_outdated = False
        self._copied: dict[int, Tensor | None] = {}  # the gradients that buckets on trial hold, by their positions
        self._weight = 1.0  # of those buckets

    def announce(self, bits: int) -> None:
        """Let the buckets of the gradients that the loop computes next leave early."""
        self.cancel()
        if self._sender is not None and self._sender.is_early:
            self._use(bits)
            self._is_trial_open = True
            self._is_outdated = False

    def add_gradient(self, position: int, weights: Weights) -> None:
        """Note that a backward pass has added to a gradient, and send the buckets that seem to be complete."""
        self._forecast.count(position)
        self._is_outdated |= position in self._copied
        sender = self._sender
        if sender is None or not self._is_trial_open or self._is_outdated or not self._forecast.is_reliable:
            return
        for bucket in self._buckets[sender.sent : -1]:
            if not self._forecast.are_complete(bucket.positions):
                break
            if not sender.sent:
                self._weight = self._find_weight(weights)
            self._copied |= {each: self._gradients.get_gradient(each) for each in bucket.positions}
            with self._time_program():
                sender.send(bucket, self._gradients.get_dense, self._weight * self._gradients.get_factor())

    def note_zeroing(self) -> None:
        """Note that the loop changes a gradient, which a bucket on trial may hold."""
        self._forecast.note_zeroing()
        self._is_outdated |= bool(self._copied)

    def _find_weight(self, weights: Weights) -> float:
        return 1.0 if weights is None else weights[self._node.rank] * len(weights)

    def _connect(self) -> CodedSender:
        """Form the buckets, as the ranks' first backward passes have completed the gradients."""
        gradients = self._gradients
        positions = range(len(gradients.parameters))
        are_sparse = [gradients.needs_sparse(each) or has_sparse_rows(gradients.get_dense(each)) for each in positions]
        own = torch.tensor([*self._forecast.list_places(), *are_sparse], dtype=torch.int32, device="cpu")
        places, votes = self._node._gather_numbers(own).sum(0).view(2, -1).tolist()
        order = sorted(positions, key=places.__getitem__)
        sparse = {each for each in positions if votes[each]}
        shapes = [shape for _, shape, _ in gradients.flat_layout.parameters.places]
        self._divided = divide_model(shapes, order, sparse)
        return CodedSender(self._node)

    def _use(self, bits: int) -> None:
        if not self._buckets or not all(each.change_bits(bits) for each in self._buckets):
            numbers = len(self._gradients.parameters) + self._gradients.flat_layout.buffers
            self._buckets = make_buckets(self._divided, bits, self._gradients.template, numbers)

    def run(self, bits: int, weights: Weights) -> None:
        """Replace the gradients by their mean. If one rank's are not finite, all become infinite, as with DDP."""
        gradients = self._gradients
        if self._sender is None:
            self._sender = self._connect()
        sender = self._sender
        if not self._is_trial_open:
            self._use(bits)
        weight = self._find_weight(weights)
        are_same = all(gradients.get_gradient(position) is each for position, each in self._copied.items())
        is_valid = not sender.sent or (are_same and not self._is_outdated and weight == self._weight)
        self._is_trial_open = False
        self._copied.clear()
        verdict = self._send_rest(sender, weight, is_valid)
        self._forecast.end_step(was_wrong=Verdict.WITHDRAWN in verdict)
        if Verdict.WITHDRAWN in verdict:
            gradients.drop_dense_copies()
            verdict = self._send_rest(sender, weight, is_valid=True)
        if verdict:
            self._write_overflow()
        else:
            self._write_mean(sender)
        gradients.finish_writing()
        if gradients.template.is_cpu:
            gradients.hold_top_of_heap()

    def _send_rest(self, sender: CodedSender, weight: float, is_valid: bool) -> Verdict:
        for bucket in self._buckets[sender.sent :]:
            if not is_valid:
                sender.withdraw(bucket)
            else:
                numbers = self._read_numbers() if bucket is self._buckets[-1] else None
                sender.send(bucket, self._gradients.get_dense, weight, numbers)
        return sender.wait_for_verdict()

    @property
    def _statistics(self) -> slice:
        return slice(self._gradients.flat_layout.parameters.numel, len(self._gradients))

    def _read_numbers(self) -> Tensor:
        """Return a flag for each parameter that has a gradient, followed by the change of the running statistics."""
        gradients = self._gradients
        flags = copy_to_device(gradients.list_computed(), gradients.template.device)
        if not gradients.flat_layout.buffers:
            return flags
        place = self._statistics
        layout = gradients.flat_layout.between(place.start, place.stop)
        change = gradients.read_update(place, layout, gradients.old_statistics.clone(), Marks.NOWHERE)
        return torch.cat([flags.to(change), change])

    def _write_mean(self, sender: CodedSender) -> None:
        gradients = self._gradients
        for _ in self._buckets:
            numbers = sender.receive(gradients.open_target)
        flags, change = numbers.tensor_split([len(gradients.parameters)])
        if gradients.flat_layout.buffers:
            place = self._statistics
            layout = gradients.flat_layout.between(place.start, place.stop)
            gradients.write_aggregate(place, layout, change.to(gradients.old_statistics), Marks.NOWHERE)
        if not gradients.list_computed().all():  # otherwise the host need not wait for a GPU
            gradients.drop_unused([flags.cpu() > 0])

    def _write_overflow(self) -> None:
        """Make all gradients infinite, so that each rank's `GradScaler` skips the step."""
        gradients = self._gradients
        for position in range(len(gradients.parameters)):
            target = gradients.open_target(position)
            if target is not None:
                target.fill_(torch.inf)
        if gradients.flat_layout.buffers:  # the ranks' forward passes have changed them differently
            gradients.write(self._statistics, gradients.old_statistics)

    def cancel(self) -> None:
        """Drop the buckets on trial, of gradients that nobody has read."""
        sender = self._sender
        if sender is None or not self._is_trial_open:
            return
        self._is_trial_open = False
        self._copied.clear()
        if self._node._gather_numbers(torch.tensor([sender.sent], device="cpu")).any():
            self._send_rest(sender, self._weight, is_valid=False)
            self._gradients.drop_dense_copies()
        self._forecast.end_step(was_wrong=False)

    def close(self) -> None:
        """Close the connections, without any communication."""
        self._is_trial_open = False
        if self._sender is not None:
            self._sender.close()
