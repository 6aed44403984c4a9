"""A script's step, from the first read of its gradients to the end of its update, on either transport."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from quorate.core.errors import QuorateError
from quorate.core.shared_models import mark_shared
from quorate.core.torch_internals import get_backward_pass_id
from quorate.loops.script.clock import Place
from quorate.loops.step import hooks
from quorate.loops.step.boost import Boost, RateFactors
from quorate.loops.step.closures import EarlyClosures
from quorate.loops.step.ends import StepEnds
from quorate.loops.step.gain import AveragedGain
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.transport import Proposal, Transport
from quorate.loops.step.trials import GainTrials
from quorate.loops.step.watched import WatchedScript
from quorate.training.optimizer_trial import Behaviour
from quorate.training.step_response import StepResponse


class Step:
    """Runs each `optimizer.step()` of a script. An optimizer is given by its number.

    Args:
        scalers: The gradient scalers whose scales and skipped steps the transport can't see.
    """

    def __init__(self, script: WatchedScript, transport: Transport, scalers: Sequence[Any] = ()) -> None:
        self.script = script
        self.transport = transport
        optimizers = script.optimizers
        self.gradients = Gradients(script.model, optimizers, transport.party, transport.exchange, scalers)
        self.outer: Step | None = None
        """If this step averages within a node, that of the node as a whole, which has the clock."""
        self.on_finish: Callable[[float], None] | None = None
        """Called at the loop's end, with the seconds that it has spent outside exchanges."""
        behaviours = script.behaviours if transport.steps_locally else [Behaviour()] * len(optimizers)
        self._scalers = scalers
        self._boosts = list(map(Boost, optimizers, behaviours))
        self._closures = list(map(EarlyClosures, optimizers))
        self._backward_passes = [-1] * len(optimizers)  # those of their last steps, if these were within one
        self._ends = StepEnds(len(optimizers))
        self._hooks: list[hooks.StepHooks] = []
        self._trials: GainTrials | None = None
        self._place: Place | None = None
        self._has_described_gain = False

    def start(self, stack: ExitStack) -> None:
        """Start the transport, and register all hooks; closing `stack` removes them."""
        stack.enter_context(mark_shared(self.script.model))
        stack.callback(self.gradients.close)
        self.script.watch(self.transport, self.gradients, stack)
        for number, optimizer in enumerate(self.script.optimizers):
            self._hooks.append(hooks.StepHooks(optimizer, partial(self._run, number), stack))
            for scaler in self._scalers:
                self._hooks[-1].count_skipped_steps(scaler, stack)

    def _run(self, number: int, closure: hooks.Closure | None) -> hooks.Step:
        script = self.script
        transport = self.transport
        boost = self._boosts[number]

        if self.outer is not None and self.outer.script.repeated_steps.is_open:
            yield closure
            yield None
            return
        if script.repeated_steps.is_open:
            yield from script.repeated_steps.run_step(number, closure)
            return
        self._check_partial_step(number)
        script.require_possible_step()
        is_in_iteration = script.is_in_iteration
        script.is_in_iteration = False  # the step's own hooks get no common model
        if number == 0:
            self.end_open_step()
        if closure is not None and transport.reads_gradients:
            closure = self._closures[number].evaluate(closure)
        elif closure is not None:
            closure = partial(boost.call_with_own_settings, closure)

        proposal = transport.before_update(number)  # which exchanges the gradients, unless the script has read them
        self.gradients.after_exchange(number)
        self._describe_gain()
        factors = self._choose_factors(number, proposal)
        self._check_writes()
        script.writes[number].idle.note_gradients()  # which the optimizer may clear
        script.clock.set_gain(number, factors.gain)
        step_hooks = self._hooks[number]
        with boost.apply(factors.follow_clock(script.clock), step_hooks.has_later_hooks, step_hooks.is_compiled):
            yield closure  # the optimizer updates the parameters
        yield None  # the script's own hooks run

        self.gradients.reads[number].is_exchanged = False
        script.note_update()
        script.writes[number].note_update(factors.stretch)
        script.writes[number].idle.note_gradients()  # those of a closure
        transport.after_update(number)
        if self._ends.add(number):
            script.clock.count_step()
            transport.end_step(is_late=False)
        if transport.steps_locally and not transport.is_over:
            for each in script.writes:
                each.remember()
            if script.clock.is_used and script.may_differ:
                script.writes[number].idle.remember()
        script.is_in_iteration = is_in_iteration
        script.mark_weights()

    def _choose_factors(self, number: int, proposal: Proposal) -> RateFactors:
        """Return the learning rates of an update, their factors, and what it is worth."""
        factors = proposal.factors
        is_measured = proposal.measures_gain
        averaged = self.gradients.gains.get(number) if proposal.is_averaged else None
        shared = self.gradients.sharing.prepare_update(number)
        if self.script.division.gives_one_machine_step and (shared is not None or proposal.is_averaged):
            return RateFactors(proposal.warm_up, rates=factors.rates or (shared and shared.rates))
        if shared is not None:
            factors = shared._replace(rates=factors.rates or shared.rates)
            is_measured = self.transport.party.bears_gain
        elif averaged is not None and not is_measured and self.script.clock.is_running:
            boost, gain = averaged.decide()
            factors = factors._replace(boost=boost, gain=gain)
            is_measured = True
        if is_measured and self._trials is not None:
            factors = self._trials.complete(number, factors)
        # A process that passes steps seems to disagree with the others, but only shortens their mean.
        gain = max(1.0, proposal.present * factors.gain)
        return factors._replace(boost=factors.boost * proposal.warm_up, gain=gain)

    def begin_clock(self) -> Place:
        """Measure the gain of each step from now on; all processes must call this."""
        if self._place is None:
            self._place = self._try_optimizers()
        return self._place

    def _try_optimizers(self) -> Place:
        script = self.script
        transport = self.transport
        processes = transport.processes
        division = script.division
        division.is_observing = bool(division.setting) and not division.is_given
        party = transport.party
        script.guess_clock()
        own = [script.observe_steps(), script.clock.describe_loaded()]
        responses, clocks = zip(*processes.gather(own), strict=True)
        script.clock.adopt(clocks)
        script.clock.is_used = True
        # Different processors may round a trial differently, but all must take equal steps.
        party.responses = [StepResponse(*each) for each in responses[0]]
        self._trials = GainTrials(script.optimizers, party.responses, party.max_gain)
        for number, response in enumerate(party.responses):
            if transport.may_average and not response.obstacle:
                self.gradients.gains[number] = AveragedGain(processes.workers, response.normalises, party.max_gain)
        place = transport.follow_clock(self._trials)
        if not division.is_allowed:
            self._describe_gain()
        return place

    def _describe_gain(self) -> None:
        """Say once how the steps are lengthened, or why not, unless they are one machine's."""
        transport = self.transport
        party = transport.party
        if self._trials is None or self._has_described_gain or self.script.division.gives_one_machine_step:
            return
        self._has_described_gain = True
        if not transport.measures_gain and not (transport.may_average and party.bears_gain):
            transport.processes.warn(self._trials.explain_no_gain())
            return
        self._trials.tell_of_added_momentum(party)
        if not transport.steps_locally:
            transport.processes.log(
                'averaged gradients act like a larger batch, which may end a little worse; "auto" gains more'
            )

    def _check_partial_step(self, number: int) -> None:
        """Refuse an optimizer's second step within one backward pass."""
        before = self._backward_passes[number]
        self._backward_passes[number] = get_backward_pass_id()
        if before != -1 and before == self._backward_passes[number]:
            raise QuorateError(
                "the optimizer steps for each parameter during `backward()`, so the workers can't tell its steps apart",
                "turn off its gradient release, and call `optimizer.step()` after `backward()`",
            )

    def skip_update(self, number: int, gain: float | None = None) -> None:
        """Count an update that the script has left out, with the gain that it has for the other workers."""
        if gain is not None:
            self.script.clock.set_gain(number, gain)
        self.script.writes[number].forget()
        if self._ends.add(number):
            self._end_outside_update(is_late=False)

    def end_open_step(self) -> None:
        """End a step in which only some of the optimizers have made their updates."""
        if self._ends.close():
            self._end_outside_update(is_late=True)

    def _end_outside_update(self, is_late: bool) -> None:
        self._check_writes()  # since a merge is no write of the script
        self.script.clock.count_step()
        self.transport.end_step(is_late)

    def _check_writes(self) -> None:
        for number in range(len(self._boosts)):
            self.script.check_writes(number)

    def finish(self) -> None:
        """Give this worker the final model."""
        script = self.script
        if not self.transport.has_server and any(map(script.loads.has_any, range(len(script.optimizers)))):
            script.shown.keep_all()  # the best model, which the script has loaded, may be the one that it was shown
        script.between_passes.close()
        self.end_open_step()
        own_seconds = 0.0 if self.on_finish is None else self.transport.processes.read_own_seconds()
        self.transport.finish()
        if self.on_finish is not None:
            self.on_finish(own_seconds)
        script.findings.raise_deferred(has_ended=True)
