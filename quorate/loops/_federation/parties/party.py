"""A script's worker as a party: it shares its gradients while the server's pace says so, and pools validations."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from math import inf
from typing import Any

import torch

from quorate.exchange._named_buckets import bucket_layout
from quorate.loops._federation.parties.reads import GradientReads
from quorate.loops._federation.parties.sums import Run, ServerSums
from quorate.loops._federation.parties.terms import wants_exact
from quorate.loops._federation.parties.validator import Validator
from quorate.loops._federation.worker.model_parts import ModelParts
from quorate.loops._federation.worker.team import Team
from quorate.loops._losses.steps import StepLoss
from quorate.loops._losses.watch import LossWatch
from quorate.loops._parties.batch_norm import CommonBatchNorm
from quorate.loops._parties.party import OwnData, Party, describe_uncorrected_norm
from quorate.loops._parties.shared_gradients import SharedGradients
from quorate.loops._parties.sums import OwnMetrics, Pooled
from quorate.loops.group._batch_weights import weigh_gradients
from quorate.loops.group._gradients_view import GradientsView, Placeholders
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.script._boost import RateFactors
from quorate.loops.script._hooks import replace_attributes
from quorate.loops.script._script_objects import ScriptObjects
from quorate.loops.script._transport import Transport
from quorate.loops.script._watched import WatchedScript
from quorate.programs._scaling.constants import LARGEST_BOOST

_BEHIND = 8  # steps of the run, from which on a party counts as a latecomer
_KEPT_UP = 0.9  # the share of the run's steps that a script without a clock must have made for its rates to count


class _Exchange:
    """One optimizer's part."""

    def __init__(self, shared: SharedGradients, view: GradientsView) -> None:
        self.shared = shared
        self.view = view
        self.reads: GradientReads | None = None
        self.is_done = False
        self.loss: StepLoss | None = None
        """That of all processes of the party together; None if it has only one."""

    def expect_gradients(self) -> None:
        self.is_done = False

    def weigh_processes(self, loop: OptimizerLoop, watch: LossWatch, number: int) -> None:
        self.loss = StepLoss(weigh_gradients(loop, watch, number))


class FederatedParty(ServerSums):
    """All processes of a worker make the same calls.

    Args:
        get_step: Returns the steps that the run has done.
    """

    def __init__(
        self,
        own: OwnData | None,
        script: WatchedScript,
        parts: ModelParts,
        team: Team,
        objects: ScriptObjects,
        transport: Transport,
        run: Run,
        get_step: Callable[[], int],
        counts: dict[str, tuple[float, ...]],
    ) -> None:
        settings = parts.setup.settings
        super().__init__(run, team, script.clock, settings.secure_aggregation, counts)
        self._script = script
        self._parts = parts
        self._objects = objects
        self._transport = transport
        self._get_step = get_step
        self.party = Party(own, self, settings.max_gain, transport.warn, transport.log)
        self.party.keeps_steps = any(script.noisy_optimizers)
        self.party.outlier_ratio = settings.outlier_ratio or inf
        self.party.wants_exact = wants_exact(settings)
        self.party.is_behind = self._is_behind
        self.report = self._describe_step
        self.is_sharing = False
        """Whether the parties share their gradients now."""
        self._hooks = ExitStack()
        self._exchanges: list[_Exchange] = []
        self._scalers: list[Any] = []
        self._has_begun_step = False
        self.validator = Validator(self, script, parts, team, transport.warn, transport.log)
        self.get_position = lambda: self.validator.position
        self._gain = 1.0

    def follow_pace(self, shares_gradients: bool) -> None:
        """Begin or end to share gradients, between two steps."""
        if shares_gradients == self.is_sharing:
            return
        self.close()
        self.is_sharing = shares_gradients
        if not shares_gradients:
            return
        script = self._script
        self._team.end_own_steps()
        self._scalers = list(self._objects.list_scalers())
        norms = CommonBatchNorm(script.model, self._hooks)
        for name in norms.uncorrected[:1]:
            self.party.warn(describe_uncorrected_norm(name, can_be_corrected=False))
        watch = None
        own = self.party.own
        if own is not None and own.counts_rows:
            watch = LossWatch(script.model, script.optimizers, own.rows, lambda: True, self._hooks)
            watch.joins_micro_batches = not self.party.keeps_steps  # Opacus clips the gradients that it sees
        for number in range(len(script.optimizers)):
            self._exchanges.append(self._make_exchange(number, None if number else norms, watch))

    def _make_exchange(self, number: int, norms: CommonBatchNorm | None, watch: LossWatch | None) -> _Exchange:
        optimizer = self._script.optimizers[number]
        trained = self._transport.get_trained(number)
        shapes = [(name, each.shape) for name, each in trained.items()]
        layout = bucket_layout(shapes, getattr(torch, self._parts.setup.dtype))
        parameters = list(trained.values())
        placeholders = Placeholders(are_sparse=isinstance(optimizer, torch.optim.SparseAdam))
        view = GradientsView(layout, parameters, self._script.model.get_buffer, placeholders)
        exchange = _Exchange(SharedGradients(self.party, number, optimizer, view, layout, norms, watch), view)
        if self._team.loop is not None:  # whose processes first average their gradients
            self._hooks.enter_context(self._team.follow_average(number, partial(self._exchange, number)))
            if watch is not None:
                loop = self._team.loop._loops[number]
                weigh = partial(exchange.weigh_processes, loop, watch, number)
                self._hooks.enter_context(replace_attributes(loop, _before_average=weigh))
        elif not self.party.keeps_steps:  # Opacus adds its noise only in the step
            on_read = partial(self._exchange, number)
            exchange.reads = GradientReads(parameters, placeholders, exchange.expect_gradients, on_read, self._hooks)
        return exchange

    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()
        self._exchanges = []
        self.is_sharing = False

    def _exchange(self, number: int, is_scaled: bool) -> None:
        exchange = self._exchanges[number]
        if exchange.reads is not None:
            exchange.reads.unmark()
        exchange.is_done = True
        self._script.require_possible_step()
        for each in range(len(self._exchanges)):  # a round may be merged meanwhile, which is no write of the script
            self._script.check_writes(each)
        if not self._has_begun_step:
            self._has_begun_step = True
            if self.call_roll():
                self._compare_clocks()
                for other in self._exchanges:
                    other.shared.restart()
        # The scale of a party that has joined late differs from the others'.
        scale = self._scalers[0].get_scale() if is_scaled and self._scalers else 1.0
        exchange.shared.exchange(self._get_step(), is_scaled, scale, exchange.loss)

    def before_update(self, number: int) -> RateFactors:
        """Exchange the gradients unless the script has read them, and return the factors of the update."""
        exchange = self._exchanges[number]
        if not exchange.is_done:
            self._exchange(number, is_scaled=False)
        exchange.is_done = False
        exchange.view.prepare_step()
        if not exchange.shared.has_update:
            for each in exchange.view.parameters:
                each.grad = None
            return RateFactors()
        factors = exchange.shared.get_factors()
        self._gain = factors.gain
        return factors

    def end_step(self) -> None:
        """Move the script's clock to that of the furthest parties, which is its own unless it has missed steps."""
        self._has_begun_step = False
        clock = self._script.clock
        if self.position is not None and clock.is_used:
            self.position += clock.gain
            self._compare_clocks()
            clock.credit = max(clock.credit, self.position - clock.time)
        self.position = None

    def _compare_clocks(self) -> None:
        clock = self._script.clock
        if self.position is not None and clock.is_used:
            clock.is_behind = self.position - clock.time - clock.credit > _BEHIND * clock.gain
            clock.due = self.position if clock.is_behind else 0.0

    def _is_behind(self) -> bool:
        clock = self._script.clock
        if clock.is_used:
            return clock.is_behind
        return max(clock.made, clock.updates) < _KEPT_UP * self._get_step() - _BEHIND

    def _describe_step(self) -> Mapping[str, Any]:
        are_alike = all(each.shared.are_alike for each in self._exchanges)
        return {"are_alike": are_alike, "gain": round(min(LARGEST_BOOST, self._gain), 2)}

    def prepare_validation(self) -> bool:
        """Bring the server's model up to date, once after a step; return whether it is."""
        if self.party.own is None:
            return False
        self.validator.pause()
        return True

    def pool(self, own: OwnMetrics) -> Pooled:
        """See `Sums`."""
        return self.validator.pool(own, self.is_sharing)
