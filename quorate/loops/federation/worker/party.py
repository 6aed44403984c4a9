"""A script's worker as a party: it shares its gradients while the server's pace says so, and pools validations."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.exchange.named_buckets import bucket_layout
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.parties.sums import CodedSums, Run, ServerSums
from quorate.loops.federation.parties.terms import describe_terms, wants_exact
from quorate.loops.federation.parties.validator import Validator
from quorate.loops.federation.trust_settings import FEWEST_SUMMED, UNMASKED
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.node.random_streams import seed_streams
from quorate.loops.parties.party import DIVIDING, NO_GAIN, OwnData, Party
from quorate.loops.parties.sums import OwnMetrics, Pooled
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.gradients_view import GradientsView
from quorate.loops.step.watched import WatchedScript
from quorate.privacy.differential.accounting import Release
from quorate.programs.rounds.messages import Standing
from quorate.programs.scaling.constants import LARGEST_BOOST

_BEHIND = 8  # steps of the run, from which on a party counts as a latecomer
_KEPT_UP = 0.9  # the share of the run's steps that a script without a clock must have made for its rates to count


class Spending(NamedTuple):
    """What a party with `privacy` has spent.

    Args:
        people: Those of this party.
        limit: The script's `epsilon`, or the officer's limit if that is lower.
        release: That of the step with the least noise, in all starts of the run; None before the first one.
    """

    epsilon: float
    limit: float
    ledger: Path
    people: int
    release: Release | None


class FederatedParty(ServerSums):
    """All processes of a worker make the same calls."""

    gradients: Gradients

    def __init__(
        self,
        own: OwnData | None,
        script: WatchedScript,
        connection: Connection,
        run: Run,
        counts: dict[str, tuple[float, ...]],
    ) -> None:
        settings = connection.settings
        super().__init__(run, connection.team, script.clock, settings.secure_aggregation, counts)
        self._script = script
        self._connection = connection
        self.party = Party(own, self, settings.max_gain, connection.warn, connection.log)
        self.party.keeps_steps = any(script.noisy_optimizers)
        self.party.outlier_ratio = settings.outlier_ratio or inf
        self.party.wants_exact = wants_exact(settings)
        if settings.stands_for_ddp:
            self.party.parties = settings.workers
        self.party.is_behind = self._is_behind
        self.report = self._describe_step
        self._has_begun_step = False
        self._has_default_masks = own is not None and own.has_default_masks
        self.held_out = 0
        """The most rows of this process in a pooled validation."""
        self.has_predictions = False
        """Whether a validation has had counts of single predictions."""
        self.has_finished = False
        self.validator = Validator(self, script, connection.parts, connection.team, connection.warn, connection.log)
        self.get_position = lambda: self.validator.position
        if self.validator.noise is not None:
            self.party.weigh_held_out = self.validator.noise.weigh_rows

    def prepare(self, invitation: Invitation, stack: ExitStack) -> None:
        """Do what must precede the first connection."""

    def start(self, stack: ExitStack) -> None:
        """Count the parties' rows; that is also done after the run's end, since the script's epochs depend on it."""
        connection = self._connection
        stack.callback(self.validator.close)
        self._watch_losses(stack)
        if self.party.own is not None:
            if connection.first_step:
                self.validator.join_late(stack)
            self.party.count_rows()
            self._require_masks_for_three()

    def _require_masks_for_three(self) -> None:
        """Refuse to be a third party of a run whose `workers` were too few for masks, unless the script has chosen."""
        if self.has_masks or not self._has_default_masks:
            return
        parties = self._team.gather(len(self.members))[0]
        if parties >= FEWEST_SUMMED:
            raise RunError(
                f"{parties} parties are connected, but the run has no masks, since its `workers` is"
                f" {self._connection.settings.workers}",
                f"begin a new run with workers={parties}; or pass {UNMASKED}, which lets the server read this party's"
                " updates",
            )

    def _watch_losses(self, stack: ExitStack) -> None:
        if self._connection.settings.may_share:
            self.gradients.sharing.watch_losses(lambda: self._connection.is_sharing, stack)

    def begin_sharing(self, get_trained: Callable[[int], Mapping[str, Tensor]]) -> None:
        """Share the gradients from the next step on."""
        setup = self._connection.parts.setup
        self._team.end_own_steps()
        for number, reads in enumerate(self.gradients.reads):
            trained = get_trained(number)
            layout = bucket_layout([(name, each.shape) for name, each in trained.items()], getattr(torch, setup.dtype))
            reads.view = GradientsView(
                layout, list(trained.values()), self._script.model.get_buffer, reads.placeholders
            )
            # Several processes first average their gradients, and Opacus adds its noise only in the step.
            if self._team.size == 1 and not self.party.keeps_steps:
                reads.watch(trained.values(), fills_unused=True)
            self._begin_exchange(number)
        self.party.log(DIVIDING if self._connection.state.pace.divides else describe_terms(setup))

    def _begin_exchange(self, number: int) -> None:
        settings = self._connection.settings
        divides = self._connection.state.pace.divides
        code = None
        if settings.bits is not None or (divides and not self.has_masks):
            code = CodedSums(self, self.gradients.reads[number].view.flat_layout.parameters)
        self.gradients.sharing.begin(number, not (settings.stands_for_ddp or divides), code)

    def keep_gradients(self, number: int) -> None:
        """Leave an optimizer its own gradients, in a local step or after the run's end."""
        self.gradients.reads[number].unmark()

    def finish(self) -> None:
        """Note that the loop has ended without an error."""
        self.has_finished = True

    def describe_standing(self) -> Standing | None:
        """Return that field of an update; None without `privacy`."""
        return None

    def describe_privacy(self) -> Spending | None:
        """Return what this party has spent; None without `privacy`."""
        return None

    def end_sharing(self) -> None:
        """Leave the gradients as they are from the next step on."""
        self.gradients.close()

    def is_exchanged(self, number: int) -> bool:
        """Return whether an optimizer's gradients are the parties' mean already."""
        return self.gradients.reads[number].is_exchanged

    def exchange(self, number: int, is_scaled: bool) -> None:
        """Join the roll if that is due, and replace an optimizer's gradients by the parties' mean."""
        sharing = self.gradients.sharing
        reads = self.gradients.reads[number]
        reads.unmark()
        reads.is_exchanged = True
        self._script.require_possible_step()
        for each in sharing.shared:  # a round may be merged meanwhile, which is no write of the script
            self._script.check_writes(each)
        if not self._has_begun_step:
            self._has_begun_step = True
            if self.call_roll():
                self._compare_clocks()
                self._follow_verdict()
                for shared in sharing.shared.values():
                    shared.restart()
        self._follow_division(number)
        sharing.exchange(number, self._connection.step, is_scaled)

    def _follow_division(self, number: int) -> None:
        """Weight the present gradients by their share of a divided step, and plan the next steps for the last roll."""
        division = self._script.division
        team = self._team
        self.party.keeps_rate = division.gives_one_machine_step or self._connection.state.pace.divides
        self.party.coverage = 1.0
        if division.is_exact and self.seat is not None:
            division.seat = self._find_seat()
            self.party.coverage = self.gradients.find_coverage(number, team.gather)

    def _find_seat(self) -> tuple[int, int]:
        """Return this process's number among those that divide a step, and their number."""
        seat, parties = (0, 1) if self.seat is None or self.is_alone else self.seat
        return seat + parties * self._team.rank, parties * self._team.size

    def _follow_verdict(self) -> None:
        """Begin or end the steps that each worker makes alone.

        With the same batches and random numbers, the workers keep the same model, which then need not be sent.
        """
        if self.is_alone == self.gains_nothing:
            return
        run = self._connection
        self.is_alone = self.gains_nothing
        self._script.division.seat = self._find_seat()
        rand = Rand(run.settings.seed).fold("division", run.step, self._find_seat()[0])
        seed_streams(rand.seed % (1 << 32), run.parts.parameters.device)
        if self.is_alone:
            self.party.log(f"step {run.step}: {NO_GAIN}")

    def list_rates(self) -> list[Sequence[float]]:
        """Return the learning rates of each optimizer's last update with shared gradients."""
        return [each.rates for each in self.gradients.sharing.factors.values() if each.rates is not None]

    def end_step(self) -> None:
        """Move the script's clock to that of the furthest parties, which is its own unless it has missed steps."""
        self._has_begun_step = False
        self._follow_verdict()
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
        return max(clock.made, clock.updates) < _KEPT_UP * self._connection.step - _BEHIND

    def _describe_step(self) -> Mapping[str, Any]:
        sharing = self.gradients.sharing
        gain = sharing.factors[max(sharing.factors)].gain if sharing.factors else 1.0
        are_alike = all(each.are_alike for each in sharing.shared.values())
        division = self._script.division
        return {
            "are_alike": are_alike,
            "gain": round(min(LARGEST_BOOST, gain), 2),
            "divides": division.gives_one_machine_step,
            "whole_seconds": division.whole_seconds * division.pieces.find_time_share(1),
        }

    def pool(self, own: OwnMetrics) -> Pooled:
        """See `Sums`."""
        self.held_out = max(self.held_out, own.rows)
        self.has_predictions |= any(each.form.kind in ("auc", "c_index") for each in own.counted)
        return self.validator.pool(own, self._connection.is_sharing)
