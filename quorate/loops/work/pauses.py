"""Makes the workers one script between the passes of `split_work`, and in occasional validations and saves."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from math import inf

import torch

from quorate.loops.script.own_model_uses import VALIDATES
from quorate.loops.script.sharding import reshard
from quorate.loops.step.step import Step
from quorate.loops.work.validation_draws import ValidationDraws

_SHORTEST_PERIOD = 5  # steps; what a script does more often, as for a moving average, is part of its training
_USES = 4  # that tell the period


class Pauses:
    """Shows the common model to the script's validations and saves."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._script = step.script
        self._transport = step.transport
        self._uses: dict[str, deque[int]] = defaultdict(lambda: deque(maxlen=_USES))  # their times, by their kind
        self._time: int | None = None  # at which the weights were marked
        self.draws: ValidationDraws | None = None
        step.script.uses.before_use = self._prepare_use

    def begin_iteration(self, position: int) -> None:
        """Expect a validation or a save."""
        script = self._script
        script.is_in_iteration = True
        if self._time != script.clock.time:  # the script may have changed its weights after the last step
            self._time = script.clock.time
            script.mark_weights()
        if self.draws is not None:
            self.draws.expect(position)

    def end_iteration(self) -> None:
        """Give the worker its own model and random numbers."""
        self._script.is_in_iteration = False
        if self.draws is not None:
            self.draws.end()
        self._script.between_passes.close()

    def begin_pass(self) -> None:
        """Give the worker its own model and random numbers."""
        self.end_iteration()
        self._time = None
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

    def _measure_period(self, kind: str) -> float:
        """Note a use of the model, and return the mean number of steps between the last ones."""
        times = self._uses[kind]
        now = self._script.clock.time
        if not times or times[-1] != now:
            times.append(now)
        return (now - times[0]) / (_USES - 1) if len(times) == _USES else inf

    def _prepare_use(self, kind: str) -> bool:
        """See `OwnModelUses.before_use`."""
        period = self._measure_period(kind) if self._script.is_in_iteration else inf
        if period >= _SHORTEST_PERIOD:
            self._show_to(kind)
        return period == 1

    def _show_to(self, kind: str) -> None:
        """Show the common model to a validation or a save under a condition such as `step % 100 == 0`."""
        script = self._script
        if kind == VALIDATES and self.draws is not None:
            self.draws.begin_validation()
        if not script.is_in_iteration or not script.may_differ or script.shown.is_active:
            return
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
