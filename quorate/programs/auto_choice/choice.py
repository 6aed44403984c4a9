"""The policy of `auto` for a script, whose loop has an unknown length, runs no trial step, and leaves no worker out."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import replace
from math import ceil, inf
from statistics import median

from quorate.core.node import MAX_FULL_MESH
from quorate.core.trees import branch, leaf
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.coded.buckets import LEAST_BITS
from quorate.programs.auto_choice.division import agree_on_pieces
from quorate.programs.auto_choice.drift import SKETCH_BYTES, Drift, Limits, longest_period
from quorate.programs.auto_choice.on_time import forecast_exchange, list_coded_ways, pick_most_exact
from quorate.programs.auto_choice.policy import DIFFERS, MARGIN, Choice, Policy
from quorate.programs.auto_choice.script_links import measure_links
from quorate.programs.auto_choice.shards import follow_first_shard
from quorate.programs.auto_choice.timings import (
    _ONE_PASS,
    Forecaster,
    Timings,
    forecast_streams,
    gather_scalar,
)
from quorate.programs.auto_choice.ways import (
    DIFFERENT_DATA,
    NO_GAIN,
    OWN_WEIGHTS,
    PERIODS,
    STREAMED,
    Options,
    Way,
)
from quorate.programs.common.load_balancing import LOAD, split_by_speed
from quorate.programs.common.status import name_next_step
from quorate.programs.local_steps.planner import (
    LOOP_STEPS,
    Workers,
)
from quorate.programs.local_steps.skew import NO_ROOM, describe_lasting_skew, describe_skew, has_room_for_sharing
from quorate.programs.scaling.rounds import Rounds
from quorate.training.script import Script

_TIMED = 3  # steps of a user's own loop that are timed at first, fewer than load balancing takes
_FIRST_PERIOD = 16  # the limit with which a loop begins on a slow link
_FIRST_LIMITS = Limits(period=_FIRST_PERIOD, cycle=inf)  # of a loop that begins to stream
_STREAMED_SECONDS = 120.0  # between two checks of a streaming loop, at most, until a quarter of its steps takes longer
_COSTLY_CHECK, _CHECK_SHARE = 1.0, 0.01  # the seconds from which on checks get only this share of a loop's time
_SHARED, _JUDGED = 13, 80  # steps between two looks at the verdict of shared gradients, and those that may bring one
_AFFORDABLE = 0.25  # seconds of an uncompressed exchange with which any loop may begin

STAND_IN: ContextVar[type[Chooser] | None] = ContextVar("chooser", default=None)
"""The subclass that a rehearsal uses, which is told what `Chooser` would measure."""


class Chooser(Policy):
    """Chooses the strategies of a script, or of a recipe that forecasts one."""

    _begins_again = False  # after a single step, whose time has said nothing

    async def check(self, before: Choice) -> Choice:
        """Begin with a few timed steps; later, adapt the limits to the drift, and choose the next strategy."""
        script = self.training.script
        if script is not None and script.data.shares_gradients:
            return await self._share_gradients(script, before)
        if not before.way.until:
            return await self._begin(before)
        if self._begins_again and before.timings is not None:
            self._begins_again = False
            await self.node.change_to(before.way)  # from whose model local steps may begin
            self.node.monitor.forget_sketches()
            return await self._choose_start(before, before.timings, steps=_TIMED - 1)
        pieces = await agree_on_pieces(self.node.worker, self.training)
        if pieces is None:
            return replace(before, way=replace(before.way, until=self.node.done + 1))
        if script is not None:
            script.data.division.agreed = pieces
        if before.timings is not None and not before.timings.alone:  # the first steps have just been timed
            limits = await self._find_first_limits(before, before.timings)
            choice = await self._choose(before, Drift(), before.way.seconds, limits, must_measure=True)
            if choice.way.streams and not before.way.streams:  # whose sketches are of another kind
                self.node.monitor.forget_sketches()
            return choice
        if self.gpu is not None and _is_planned_stream(before):
            await self.gpu.stop_timing(self.node.done)
        drift, taken, limits = await self._measure_drift(before)
        if drift.systematic and self.node.watches_updates and before.way.drift_period <= PERIODS[1]:  # see `skew`
            limits = replace(limits, period=1, cycle=0.0, period_hold=3 * self.node.done)
        if self.node.crew is not None:
            self.node.crew.has_verdict |= drift.systematic is not None
        if script is not None and limits.skew and not before.limits.skew and not before.way.is_synchronous:
            script.report(f"{name_next_step(script, self.node.done)}: {describe_skew(limits.skew)}")
        if script is not None and limits.skew and script.data.can_share_gradients and script.has_clock:
            has_room = has_room_for_sharing(self.training.layout, self.training.initial().device)
            if await self._find_least(has_room):
                return await self._share_gradients(script, replace(before, limits=limits))
            if not before.limits.skew and self.node.worker.rank == 0:
                script.report(NO_ROOM)
        # The growth of gradients, which would show too high a rate, is unknown.
        limits = replace(limits, boost=before.limits.boost)
        choice = await self._choose(before, drift, taken, limits, must_measure=self.node.is_check_due)
        if script is not None and limits.skew and not choice.way.is_synchronous:
            script.data.refuse_difference(*describe_lasting_skew(limits.skew))
        return choice

    async def _share_gradients(self, script: Script, before: Choice) -> Choice:
        """Leave the exchange to the script, until it finds that the workers' data are alike."""
        done = self.node.done
        way = Way(until=done + _SHARED if done < _JUDGED else self.steps, reason=DIFFERENT_DATA)
        script.data.shares_gradients = True
        if not before.way.is_synchronous:
            await self.node.change_to(way)
        if self.node.crew is not None:
            self.node.crew.dismiss()
        if not script.data.are_data_alike or before.limits.skew or self.undoes_merges:
            return Choice(way, before.limits)
        script.data.shares_gradients = False
        await self.node.change_to(way)  # from whose model local steps begin
        return await self._begin(Choice(Way(), before.limits))

    @property
    def _must_stream(self) -> bool:
        """Whether to stream on any link: behind another stream, or since a clock gains more by it than by gradients."""
        script = self.training.script
        if script is None or self.undoes_merges or self.node.worker.size == 1:
            return False
        return script.follows_stream or (script.has_clock and self.optimizer._tolerance.adaptive_rate)

    async def _begin(self, first: Choice) -> Choice:
        """Measure the links, and choose the strategy of a loop's first steps, which tell how long it computes."""
        node = self.node.worker
        timings = await measure_links(node, self.training, Timings((0.0,) * node.size, 0.0))
        timings = follow_first_shard(self.training, timings)
        return await self._choose_start(first, timings, steps=_TIMED)

    async def _choose_start(self, first: Choice, timings: Timings, steps: int) -> Choice:
        """Choose the strategy of some steps that are timed.

        Unless the link is known to carry the gradients, even a cautious start could take long. The loop then begins
        with local steps, which the first check of the drift may end. It sends nothing until it knows what the link
        carries in a step. If the optimizer rules out local steps, the loop begins with quantised gradients.
        """
        node = self.node.worker
        training = self.training
        until = self.node.done + steps
        choice = replace(first, way=Way(until=until), timings=timings)
        has_alternative = self.undoes_merges or forecast_streams(training, self.exchange, timings)
        if self._can_afford_gradients(timings, computing=0.0) or not has_alternative:
            return choice
        taken = await self._time_next_gradient()
        computing = await self._find_least(self._estimate_usual_seconds(taken))
        if self._can_afford_gradients(timings, computing):
            return choice
        if await self._find_least(self._may_give_one_machine_model):  # which a local step would lose for good
            longest = computing or await self._find_least(taken)
            way = Way(until=until if computing else self.node.done + 1)
            has_time = self._can_afford_gradients(timings, longest)
            if not has_time and self._can_code:
                way = replace(way, bits=LEAST_BITS)
                has_time = self._can_afford_coded(timings, longest)
            if not (has_time or self._must_divide) and await self._find_least(self._accumulates):
                way = replace(way, keeps_gradients=True)
            if has_time or self._must_divide or way.keeps_gradients:
                self._begins_again = not computing
                return replace(choice, way=way)
        if self.undoes_merges:
            forecaster = Forecaster(training, self.exchange, Workers(node.size, computing), timings)
            way = follow_first_shard(training, forecaster.best(longest=1, compression=0))
            return replace(choice, way=replace(way, until=until, reason=OWN_WEIGHTS))
        rounds = Rounds(fragments=1, interval=_FIRST_PERIOD, adaptive_rate=self.optimizer._tolerance.adaptive_rate)
        way = Way.from_rounds(rounds, node.size)
        return replace(choice, way=replace(way, until=until), limits=_FIRST_LIMITS)

    async def _time_next_gradient(self) -> float:
        return await self.node.time_next_gradient()

    def _estimate_usual_seconds(self, taken: float) -> float:
        """Return the time of a step, given that of the present one; 0 if it is unknown.

        A script's first batch may take a hundred times as long as the others, as with `torch.compile`.
        """
        script = self.training.script
        if script is None or not self.training.in_loop or self.node.has_stepped:
            return taken
        return min(taken, script.data.division.seconds_without_warm_up)

    @property
    def _may_give_one_machine_model(self) -> bool:
        """Whether the script divides its steps, has asked for that, or seems to accumulate."""
        if self.training.script is None:
            return False
        division = self.training.script.data.division
        return division.pieces.total > 1 or division.is_given or division.may_cut or self._accumulates

    @property
    def _accumulates(self) -> bool:
        """Whether the script's step has micro-batches that can be divided, or seems to have them."""
        assert self.training.script is not None
        division = self.training.script.data.division
        return division.pieces.micro_batches > 1 or (division.is_observing and division.seconds_without_warm_up > 0)

    async def _find_least(self, number: float) -> float:
        """Return the least of all workers' numbers."""
        return follow_first_shard(self.training, min(await gather_scalar(self.node.worker, self.training, number)))

    def _can_afford_gradients(self, timings: Timings, computing: float) -> bool:
        """Return whether a loop whose steps take `computing` seconds may begin with uncompressed exchanges."""
        exchanging = self.exchange.message_bytes(self.training.initial()) / timings.rate
        return follow_first_shard(self.training, exchanging) <= max(_AFFORDABLE, computing / 2)

    @property
    def _can_code(self) -> bool:
        return self.exchange.is_default and not self.training.initial().is_complex()

    @property
    def _must_divide(self) -> bool:
        """Whether the script has divided its batch itself, so that a stream would have too few samples."""
        return self.training.script is not None and self.training.script.data.division.is_given

    def _can_afford_coded(self, timings: Timings, computing: float) -> bool:
        """Return whether coded gradients take less time than a whole step."""
        seconds = forecast_exchange(self.training.layout, self.training.initial(), LEAST_BITS, timings)
        return follow_first_shard(self.training, seconds) <= computing

    async def _find_first_limits(self, before: Choice, timings: Timings) -> Limits:
        """Return the limits after the timed steps: cautious ones, if only their unknown time has made them local."""
        if self._must_stream:
            return _FIRST_LIMITS
        if before.way.streams and self.training.in_loop:
            computing = await self._find_least(self._find_step_seconds())
            if self._can_afford_gradients(timings, computing):
                return Limits()
        return before.limits

    def _steps_to_stream_check(self, way: Way, timings: Timings) -> int:
        """Check a loop rarely, since all workers wait for a check."""
        if not way.seconds:
            return 0
        steps = min(2 * self.node.done, ceil(_STREAMED_SECONDS / way.seconds))
        seconds = SKETCH_BYTES / timings.rate
        if seconds > _COSTLY_CHECK:
            steps = max(steps, ceil(seconds / _CHECK_SHARE / way.seconds))
        roster = self.node.crew and self.node.crew.roster
        if roster:  # the followers must first catch up, and get the model
            steps = max(steps, ceil(max(each.lag for each in roster.followers.values()) / _CHECK_SHARE))
        return steps

    async def _measure(self, known: Timings | None, limits: Limits, way: Way) -> Timings:
        node = self.node.worker
        training = self.training
        timings = await self._measure_loop_speeds()
        computing = timings.step_seconds(self.total, training.smallest_batch) * self._time_share
        keeps_up = way.streams and way.seconds < DIFFERS * computing
        if self.node.crew is not None and self.node.is_check_due:  # the mean since the last check says little then
            keeps_up = min(await gather_scalar(node, training, self.node.crew.recent_seconds)) < DIFFERS * computing
        keeps_up = follow_first_shard(training, keeps_up)  # since the shards measure their links together
        if known is not None and (keeps_up or not known.alone):  # the latter were measured before the first steps
            timings = replace(timings, latency=known.latency, rate=known.rate, stream_links=known.stream_links)
        else:
            timings = await measure_links(node, training, timings)
        exchange = way.exchange(self.exchange, training.layout)
        if not way.is_synchronous or way.bits or way.keeps_gradients or not isinstance(exchange.codec, Identity):
            return timings
        # Real exchanges can beat the measured rate: they begin in the backward pass, or use shared memory in place.
        seconds = min(await gather_scalar(node, training, self.node.exchange_seconds))
        if seconds == 0:  # a single simulated worker
            return timings
        rate = exchange.message_bytes(training.initial()) / seconds
        return replace(timings, rate=max(timings.rate, rate))

    @property
    def _time_share(self) -> float:
        """The time of the present steps, relative to that of a whole one."""
        if self.training.script is None:
            return 1.0
        division = self.training.script.data.division
        return division.agreed.find_time_share(division.parts or self.node.size)

    def _find_step_seconds(self) -> float:
        """Return the median time of this worker's latest steps."""
        node = self.node
        if node.crew is not None and node.crew.step_seconds:
            return node.crew.step_seconds
        own = branch(node.own, LOAD)
        times: list[float] = leaf(own, "seconds").tolist() if own else []
        return median(times) if times else node.step_seconds()

    async def _measure_loop_speeds(self) -> Timings:
        """Gather the workers' speeds, in samples of whole steps per second, from the latest steps of a script."""
        node = self.node
        load = branch(node.shared, LOAD)
        known = leaf(load, "rates").tolist() if load else [1.0] * node.size
        sizes = split_by_speed(self.total, known, self.training.smallest_batch)
        own_seconds = self._find_step_seconds() / self._time_share
        script = self.training.script
        if script is not None and script.data.division.agreed.total > 1:  # the first steps were whole ones
            own_seconds = script.data.division.whole_seconds or own_seconds
        seconds = await gather_scalar(node.worker, self.training, own_seconds)
        rates = tuple(size / each for size, each in zip(sizes, seconds, strict=True))
        return Timings(rates, self.total / max(rates))

    async def _pick_strategy(self, timings: Timings, limits: Limits, last: Choice) -> tuple[Way, Timings]:
        done = self.node.done
        workers = self._describe_workers(timings, self.optimizer._tolerance.adaptive_rate)
        on_time = self._plan_on_time(timings, workers)
        workers = workers.divide(1)  # the steps are whole from here on; only the processes of a node divide them
        if on_time is not None and (workers.pieces.micro_batches > 1 or not self._may_leave_steps_whole):
            on_time = self._compare_with_one_machine(on_time, workers, last.way)
            return await self._plan_crew(on_time, last, timings, workers, limits), timings
        if self.gpu is not None and _is_planned_stream(last):
            for link in forecast_streams(self.training, self.exchange, timings, self.gpu.seconds):
                if STREAMED[link.is_coarse] == last.way.codec:
                    self.gpu.learn_delay(last.way, link, workers.step_seconds)
        coding = _ONE_PASS if self.gpu is None else 0.0
        forecaster = Forecaster(
            self.training, self.exchange, workers, timings, gpu=self._gpu_seconds, least_coding=coding, knows_dense=True
        )
        # No worker is left out, so a cycle must be as long as the link needs.
        cycle = 0.0 if self.undoes_merges else limits.cycle
        options = replace(forecaster.options, keeps_loss=False, must_stream=self._must_stream)
        if on_time is not None and not self._prefers_stream(on_time, options, last.way):
            return await self._plan_crew(on_time, last, timings, workers, limits), timings
        forecaster.options = replace(options, longest_cycle=cycle)
        longest = longest_period(max(2 * done, LOOP_STEPS), workers.size)
        period = self._limit_period(min(longest, limits.period))
        if self._must_stream and self.training.script is not None and self.training.script.has_clock:
            forecaster.options = replace(forecaster.options, longest_cycle=max(cycle, period))
            period = 1  # `local_sgd` measures no gain
        await self._time_exchanges(forecaster, period, limits.compression)
        way = forecaster.best(period, limits.compression)
        forecaster.options = replace(options, longest_cycle=inf)
        way = self._add_reason(way, forecaster, limits, longest)
        if self._must_stream and limits.skew:
            way = replace(way, reason=DIFFERENT_DATA, evidence=limits.skew)
        if on_time is not None:
            way = replace(way, reason=NO_GAIN, evidence=on_time.seconds / workers.whole_seconds)
        return await self._plan_crew(way, last, timings, workers, limits), forecaster.timings

    async def _time_exchanges(self, forecaster: Forecaster, period: int, compression: int) -> None:
        await forecaster.time_exchanges(self.node.worker, period, compression, self.node.done, LOOP_STEPS)

    def _plan_on_time(self, timings: Timings, workers: Workers) -> Way | None:
        """Return the best way to make one machine's steps together; None if the steps are not divided."""
        training = self.training
        script = training.script
        if script is None or workers.pieces.total == 1:
            return None
        if not (script.data.decides_division or script.data.division.is_exact):
            return None
        forecaster = Forecaster(training, self.exchange, workers, timings)
        seconds = workers.exact_seconds + forecaster.forecast_first_exchange()
        ways = [replace(forecaster.options.ways[0], seconds=seconds, parts=workers.all_processes)]
        if self._can_code:
            is_early = not script.nodes.has_nodes and workers.size <= MAX_FULL_MESH
            ways += list_coded_ways(ways[0], training.layout, training.initial(), workers, timings, is_early)
        return pick_most_exact(ways)

    @property
    def _may_leave_steps_whole(self) -> bool:
        script = self.training.script
        assert script is not None
        return script.data.decides_division and not self._must_divide and self.node.worker.size > 1

    def _compare_with_one_machine(self, divided: Way, workers: Workers, last: Way) -> Way:
        """Return a way to divide the steps, or whole steps without an exchange if it gains nothing.

        Some of the workers are never faster than both all and one. With k workers, a step computes for T / k, and
        sends for 2 (1 - 1 / k) times the time of one message, so its time only rises or only falls with k.
        """
        seconds = divided.seconds
        is_settled = self.node.done > 2 * _TIMED
        # A forecast of coded gradients may be off by as much, and their model is worth a few percent less.
        margin = DIFFERS if divided.bits or (is_settled and last.keeps_gradients) else MARGIN
        if is_settled and last.is_equivalent_to(divided):  # whose time has been measured
            seconds = max(seconds, last.seconds)
            margin = MARGIN
        if margin * seconds < workers.step_seconds or not self._may_leave_steps_whole:
            return divided
        way = replace(divided, keeps_gradients=True, parts=1.0, seconds=workers.step_seconds)
        return replace(way, reason=NO_GAIN, evidence=seconds / workers.step_seconds)

    def _prefers_stream(self, on_time: Way, options: Options, last: Way) -> bool:
        """Return whether whole batches are faster than cut ones, even if each step counts as one."""
        stream = options.best_stream(inf)
        if stream is None or self.undoes_merges:
            return False
        # A change from one to the other takes a whole average of the models and the optimizers.
        margin = 1.0
        if self.node.done > 2 * _TIMED:
            margin = DIFFERS if last.streams else 1 / DIFFERS
        return stream.seconds < margin * on_time.seconds

    async def _plan_crew(self, way: Way, last: Choice, timings: Timings, workers: Workers, limits: Limits) -> Way:
        if self.node.crew is None or not workers.has_clock:
            return way
        is_free = not limits.skew
        planned = await self.node.crew.plan(way, last.way, timings, workers, self.exchange, self.node.done, is_free)
        return replace(planned, reason=way.reason, evidence=way.evidence) if way.reason == NO_GAIN else planned


def _is_planned_stream(choice: Choice) -> bool:
    """Return whether a choice streams with rounds that were planned from the measured time of a step."""
    return choice.way.streams and choice.timings is not None and choice.timings.alone > 0
