"""Makes the workers one script between the passes of `split_work`, and at a script's conditions on its count."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import torch

from quorate.loops.script.sharding import reshard
from quorate.loops.step.step import Step


class Pauses:
    """Shows the common model to the script's validations and saves."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._script = step.script
        self._transport = step.transport
        step.script.uses.before_use = self._show_for_condition

    def begin_pass(self) -> None:
        """Give the worker its own model and random numbers."""
        self._script.between_passes.close()
        reshard(self._script.model)  # after a validation, the model shows whole copies of its parameters
        self._transport.passes.begin_pass()

    def end_pass(self, is_regular: bool, seed: int | None) -> None:
        """Show the common model after a whole pass, and seed the generators if a seed is given."""
        self._step.end_open_step()
        self._transport.passes.end_pass(is_regular)
        self._pause(seed, is_together=True)

    def leave_pass(self, seed: int | None) -> None:
        """Do the same without communication, after a pass that the script has left."""
        self._transport.passes.leave_pass()
        if self._transport.party.sampler is not None:
            self._transport.party.sampler.end_pass()
        self._pause(seed, is_together=False)

    def _pause(self, seed: int | None, is_together: bool) -> None:
        script = self._script
        if self._transport.steps_locally and not script.shown.is_active:
            script.between_passes.show_model(partial(self._show_between_passes, is_together))
        if seed is not None:
            script.between_passes.seed_generators(seed)

    def _show_for_condition(self) -> None:
        """Show the common model to a validation or a save under a condition such as `step % 100 == 0`."""
        script = self._script
        if not script.meets_condition or script.shown.is_active:
            return
        script.meets_condition = False
        if all(each.are_unchanged() for each in script.writes):
            with torch.inference_mode(False):
                self._pause(None, is_together=self._transport.processes.shards > 1)  # no process can use shards alone

    @contextmanager
    def _show_between_passes(self, is_together: bool) -> Iterator[None]:
        script = self._script
        with (
            script.uses.show_common(lacks_steps=script.is_far_ahead_of_common()),
            self._transport.common.show_between_passes(is_together),
            script.shown.keep_writes(),
        ):
            yield
