"""A worker's half of a round: when it sends its update, and how it merges the server's model.

A worker that trains on while its update travels keeps that progress: it adds it to the model that arrives, and sends
it with the next update.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.exchange.aggregators import is_robust
from quorate.runs.own_loop._federation.link import Link
from quorate.runs.own_loop._federation.messages import UPDATE, Report
from quorate.runs.own_loop._federation.model_parts import ModelParts

_LAST_SHARE = 0.05  # of `steps`, within which a loop may end early, as after steps that a `GradScaler` has skipped


class _Sent(NamedTuple):
    """The parameters (d,) and the global step at which an update has left."""

    parameters: Tensor
    step: int


class Worker:
    """Trains with the server, from the model that it sends first.

    Args:
        describe: Returns further numbers for a reply.
    """

    def __init__(self, parts: ModelParts, link: Link, describe: Callable[[], Mapping[str, float]]) -> None:
        self._parts = parts
        self._settings = parts.setup.settings
        self._link = link
        self._describe = describe
        self._sent: _Sent | None = None
        offer = link.take_offer(waits=True)
        assert offer is not None
        self.offer = offer
        """The last model that was merged."""
        self.step = offer.instruction.step
        self._counted_step = self.step  # after which the steps of the next update begin
        parts.write(offer.model)

    def finish_step(self) -> None:
        """Count a step, and exchange what is due."""
        self.step += 1
        while not self.offer.instruction.is_last:
            if self._sent is not None:
                is_due = self._count_steps_ahead() >= self._limit_overlap() or self.step == self._settings.steps
                if not (is_due or self._settings.overlap is None) or not self._merge(waits=is_due):
                    return
            elif not self._merge(waits=False):  # a server that was restarted repeats its request
                is_called = self._link.is_called(self.offer) and self.step > self._counted_step
                if self.step < self._settings.find_next_boundary(self.offer.instruction.step) and not is_called:
                    return
                self._send(is_done=False)

    def finish(self) -> None:
        """Send the last steps, and wait for the last model; long before the run's end, only for the next one."""
        if self.offer.instruction.is_last:
            return
        total = self._settings.steps
        is_done = total is None or total - self.step <= max(self._settings.period, _LAST_SHARE * total)
        self._merge(waits=self._sent is not None)
        version = self.offer.version
        while not self.offer.instruction.is_last and (is_done or self.offer.version == version):
            self._send(is_done)
            self._merge(waits=True)

    def _count_steps_ahead(self) -> int:
        assert self._sent is not None
        return self.step - self._sent.step

    def _limit_overlap(self) -> int:
        if self._settings.overlap is None:
            return self._settings.period - 1
        return self._settings.overlap

    def _send(self, is_done: bool) -> None:
        tensors = self._parts.read()
        self._sent = _Sent(tensors.pop("parameters"), self.step)
        tensors[UPDATE] = self._parts.compute_update(self.offer.model["parameters"], self._sent.parameters)
        if torch.equal(tensors["buffers"], self.offer.model["buffers"]):
            del tensors["buffers"]
        elif is_robust(self._settings.build_aggregator(1)):
            raise QuorateError(
                "training has changed a buffer that is no running statistic, which a robust aggregator can't combine",
                "register it with `persistent=False`, so that each worker keeps its own",
            )
        own = {"version": self.offer.version, "step": self.step, "steps": self.step - self._counted_step}
        self._link.answer(self.offer, tensors, Report.model_validate({**own, "is_done": is_done, **self._describe()}))

    def _merge(self, waits: bool) -> bool:
        """Continue from the server's next model; return False if none has arrived."""
        offer = self._link.take_offer(waits)
        if offer is None:
            return False
        instruction = offer.instruction
        if instruction.is_last:
            self._parts.write(offer.model)
            self.step = instruction.step
        elif offer.version != self.offer.version or instruction.checksum != self.offer.instruction.checksum:
            anchor = self._sent or _Sent(self.offer.model["parameters"], self._counted_step)
            self._parts.write(offer.model, anchor.parameters)
            unsent = self.step - anchor.step
            # A late worker made its unsent steps during earlier rounds, so they don't put it ahead of the others.
            is_late = offer.version > self.offer.version + 1
            self.step = max(self.step, instruction.step + (0 if is_late else unsent))
            self.step = min(self.step, self._settings.steps or self.step)
            self._counted_step = self.step - unsent
        self.offer = offer
        self._sent = None
        return True
