"""A worker that can wait for totals, and that sends its changes only on demand while gradients are shared."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from quorate.programs.rounds.messages import Ending, Packet, Term, Total
from quorate.programs.rounds.worker import PacedWorker


class PartyWorker(PacedWorker):
    """See `PacedWorker` for the arguments."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.method = self._method
        self.roll = 0
        """The number of the roll to which this worker belongs; 0 for none."""
        self.is_round_called = False
        """Whether the server wants the changes after the present step, which may have further sums."""
        self._is_round_due = False
        self.awaits_rounds = False
        """Whether results must be merged between steps, and not between a backward pass and its update."""
        self.is_step_skipped = False
        """Whether the present step has no update, and only brings the script to where the other parties wait."""
        self._welcomes = 0  # that the averager had got when the roll was called
        self._sent = 0  # the step of its last change
        self._compared = 0  # the step of the last result that was checked for that change
        self._has_own_steps = False

    @property
    def shares_gradients(self) -> bool:
        """Whether the next step has the parties' mean gradient."""
        averager = self.averager
        return averager.state.pace.shares_gradients and not averager.state.is_last

    @property
    def is_in_roll(self) -> bool:
        """Whether this worker has got all totals since the roll was called."""
        return bool(self.roll) and self._welcomes == self.averager.welcomes

    @property
    def last_step_seconds(self) -> float:
        """The time of the last step outside exchanges; 0 before the first one."""
        return self._step_seconds[-1] if self._step_seconds else 0.0

    async def ask(self, packets: Iterable[Packet]) -> list[Packet] | None:
        """Send some terms, and return their totals; None if the connection or the run has changed so that none come."""
        averager = self.averager
        welcomes = averager.welcomes
        began = self._link.now()
        terms = []
        for packet in packets:  # each one leaves while the next is made
            self._link.send(packet)
            assert isinstance(packet.header, Term)
            terms.append(packet.header)
        is_of_step = terms[0].topic in ("roll", "step")
        while (totals := _find_totals(averager.totals, terms)) is None:
            is_dropped = is_of_step and (not self.shares_gradients or averager.called.is_final)
            if averager.welcomes != welcomes or is_dropped:
                break
            await averager.handle_next()
            await self._pass_rounds()
        averager.totals.clear()
        self._step_began += self._link.now() - began
        return totals

    def join_roll(self, total: Total) -> None:
        """Continue at the step of the other parties."""
        self.roll = total.roll
        self._welcomes = self.averager.welcomes
        self.step = max(self.step, total.step)
        if self._has_own_steps:  # which have given each optimizer the scales of its own data
            self._has_own_steps = False
            self.averager.reload()

    async def after_step(self, *arguments: Any) -> None:
        """Count a step, and exchange what is due."""
        self._has_own_steps |= not self.shares_gradients
        if self.is_step_skipped:
            self.step -= 1
        self.is_step_skipped = False
        self._is_round_due |= self.is_round_called
        self.is_round_called = False
        await super().after_step(*arguments)

    async def hand_in(self) -> None:
        """Send the changes of the present step, for which the server also calls the other parties."""
        if self.shares_gradients:
            self._is_round_due = True
            await self._pass_rounds()

    async def finish(self, clock: int = 0, ending: Ending = "usual") -> None:
        """End as any worker, unless the script has said that its data are its own."""
        if ending == "usual":
            await super().finish(clock)
            return
        self._ending = ending
        await self._end(is_done=True)
        while self._follow_replacement():
            await self._end(is_done=True)

    async def _pass_rounds(self) -> None:
        if not self.averager.state.pace.shares_gradients:
            self.roll = 0
            await super()._pass_rounds()
            return
        averager = self.averager
        self._follow_replacement()
        if not averager.state.pace.has_same_rounds(self._pace):
            self._begin_pace()
        if averager.state.is_last or averager.called.is_final:
            return
        self._compare_with_result()
        step = max(self.step if self._is_round_due else 0, averager.called.step)
        self._is_round_due = False
        if step <= max(self._passed, averager.state.step) or max(step, self.step) == self._method.steps:
            return
        self._passed = max(step, self.step)
        self._update_speed()
        if not self.is_in_roll or self.step < step or averager.is_in_transit(0):
            averager.send_step(self._passed)
            return
        self._sent = self.step
        self._rounds.in_transit.clear()
        await self._rounds.begin_round(0, self.step)
        if self.awaits_rounds:
            await self._rounds.merge_all(self.step)

    def _compare_with_result(self) -> None:
        """Give up the own steps if a round has had the same ones from the other parties alone."""
        step = self.averager.state.step
        if step > self._compared and (step > self._sent or (step == self._sent and self.averager.is_in_transit(0))):
            self.averager.discard_steps()
        self._compared = step
        self.step = max(self.step, step)

    def _begin_pace(self) -> None:
        super()._begin_pace()
        self.roll = 0
        self._sent = self.averager.state.step
        self._compared = self.averager.state.step

    async def _keep_in_step(self) -> None:
        if not self.shares_gradients:
            await super()._keep_in_step()


def _find_totals(packets: Iterable[Packet], terms: Sequence[Term]) -> list[Packet] | None:
    """Return the total of each term; None if one is missing."""
    by_sequence = {each.header.sequence: each for each in packets if isinstance(each.header, Total)}
    found = [by_sequence[each.sequence] for each in terms if each.sequence in by_sequence]
    return found if len(found) == len(terms) else None
