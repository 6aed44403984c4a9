"""Keeps the roster of a script with a clock, and notices when the machines' speeds no longer suit it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from statistics import median

from quorate.core.group_node import format_ranks
from quorate.core.node import Node
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice.script_links import measure_each_link
from quorate.programs.auto_choice.timings import Timings, _gather_rows, forecast_streams
from quorate.programs.auto_choice.ways import Way
from quorate.programs.common.status import name_next_step
from quorate.programs.local_steps.followers import FollowerAverager, LeaderAverager
from quorate.programs.local_steps.planner import IN_GROUP, Workers, describe_rare_averages, plan_rounds
from quorate.programs.local_steps.roster import Machine, Roster, differ_clearly, plan_roster
from quorate.programs.local_steps.stream_averager import StreamAverager
from quorate.programs.scaling import explosions
from quorate.programs.scaling.constants import FRESH_AGE
from quorate.programs.scaling.spare_workers import FIRST_VERDICT, list_spare_workers
from quorate.training.script import NOT_YET_KNOWN, Script
from quorate.training.training import Training

_TIMED = 5  # steps whose median time counts
_CHANGED = 1.4  # times the planned time, or its inverse, from which on a worker asks for a check
_WATCHED, _MOST_DELAYED = 16, 6  # rounds
_FIRST_PAUSE = 16  # steps without such a request, after one that has changed nothing


class Crew:
    """One worker's view; all call `plan` together, and get the same result."""

    def __init__(self, node: Node, training: Training, script: Script) -> None:
        self._node = node
        self._training = training
        self._script = script
        self.report: Callable[[str], None] = script.report
        """Prints a line."""
        self.roster: Roster | None = None
        """None if all workers lead."""
        self.is_check_due = False
        """Whether a worker has asked for a check; equal on all."""
        self.has_verdict = False
        """Whether a check has told if the workers' data differ."""
        self.awaits_verdict = False
        """Whether some would follow, but for the lack of that."""
        self._step_seconds: deque[float] = deque(maxlen=_TIMED)
        self._planned = (0.0, 0.0)  # the seconds of this worker's step, and of a round; unknown after resuming
        self._planned_obstacle: str | None = None  # None if it has not mattered
        self._links: tuple[float, Timings, list[float]] | None = None  # after the rate for which they were measured
        self._delayed: deque[bool] = deque(maxlen=_WATCHED)
        self._round_began = 0.0
        self._paces: deque[float] = deque(maxlen=_TIMED)
        self._quiet_until = 0
        self._pause = _FIRST_PAUSE
        self._verdict_due: int | None = None
        self._told: dict[str, str] = {}

    @property
    def step_seconds(self) -> float:
        """The recent time of this worker's steps; 0 if it is unknown."""
        return median(self._step_seconds) if self._step_seconds else 0.0

    @property
    def recent_seconds(self) -> float:
        """The same with the waiting for rounds."""
        return median(self._paces) if self._paces else 0.0

    def get_averager_type(self) -> type[StreamAverager]:
        """Return the class for this worker's role."""
        if self.roster is None:
            return StreamAverager
        return LeaderAverager if self._node.rank in self.roster.leaders else FollowerAverager

    def dismiss(self) -> None:
        """Let all workers lead, since they no longer stream."""
        self.roster = None
        self.is_check_due = False
        self._script.laggards.followers = {}

    async def plan(
        self, way: Way, before: Way, timings: Timings, workers: Workers, exchange: Exchange, done: int, is_free: bool
    ) -> Way:
        """Choose the roster, and return the strategy for it.

        Args:
            way: The best strategy if all workers lead.
            is_free: Whether the workers' data allow that some count less.
        """
        seconds = [workers.step_seconds * min(timings.rates) / each for each in timings.rates]
        leaders = self.roster and self.roster.leaders
        self._planned_obstacle = None
        roster = None
        if is_free and way.streams and way.adaptive_rate:
            roster = await self._find_roster(seconds, timings, workers, exchange)
        self.roster = roster if roster is not None and roster.followers else None
        # A follower's data count less, and its few steps would not show that they differ.
        self.awaits_verdict = self.roster is not None and not (self._script.data.has_same_data or self.has_verdict)
        if self.awaits_verdict:
            self.roster = None
            self._planned_obstacle = None
            self._tell(
                "roster", "all workers wait for the slowest one until it is clear that their data are alike", done
            )
        self._script.laggards.followers = {}
        if self.roster is not None:
            forecast = self.roster.forecast
            planned = Way.from_rounds(forecast.rounds, self._node.size, forecast.link.is_coarse)
            way = replace(planned, seconds=forecast.seconds, parts=way.parts)
            self._script.laggards.followers = {rank: each.speed for rank, each in self.roster.followers.items()}
        if text := describe_rare_averages(way.period):
            self._tell("rare", text)
        has_changed = leaders != (self.roster and self.roster.leaders)
        if has_changed:
            self._tell("roster", self._describe_roster(), done)
        if self.is_check_due and not has_changed and way.is_equivalent_to(before):
            self._quiet_until = done + self._pause
            self._pause *= 4
        self.is_check_due = False
        self._planned = (seconds[self._node.rank], way.seconds * way.interval)
        self._delayed.clear()
        if not way.streams or way.parts != before.parts:  # only streams tell of their steps
            self._step_seconds.clear()
        return way

    async def _find_roster(
        self, seconds: list[float], timings: Timings, workers: Workers, exchange: Exchange
    ) -> Roster | None:
        links = forecast_streams(self._training, exchange, timings)
        fastest = plan_rounds(links, workers._replace(step_seconds=min(seconds)), IN_GROUP)
        is_limited = fastest is None or fastest.rounds.age > FRESH_AGE or fastest.link.is_coarse
        are_unequal = differ_clearly(min(seconds), max(seconds))
        if not (is_limited or are_unequal or self.roster):
            return None
        script = self._script
        obstacle = script.laggards.why_all_lead() or script.laggards.why_all_step
        own = [bool(script.laggards.why_all_lead()), bool(obstacle)]
        all_lead, all_step = map(any, zip(*await _gather_rows(self._node, self._training, own), strict=True))
        if are_unequal:
            self._planned_obstacle = obstacle
        slow = [rank for rank, each in enumerate(seconds) if differ_clearly(each, min(seconds), _CHANGED)]
        if slow and obstacle not in ("", NOT_YET_KNOWN):
            self._tell("obstacle", f"all workers wait for the slower {self._name(slow)}, since {obstacle}")
        if all_lead:
            return None
        if all_step:
            seconds = [max(seconds)] * len(seconds)
        slowdowns = [1.0] * len(seconds)
        if is_limited or self.roster:
            if self._links is None or self._links[0] != timings.rate or self.roster:
                self._links = (timings.rate, *await measure_each_link(self._node, self._training, timings))
            _, timings, slowdowns = self._links
            links = forecast_streams(self._training, exchange, timings)
        return plan_roster(list(map(Machine, seconds, slowdowns)), links, workers, IN_GROUP)

    def _name(self, workers: list[int]) -> str:
        kind = "node" if self._script.nodes.has_nodes else "rank"
        return f"{kind}{'s' * (len(workers) > 1)} {format_ranks(workers)}"

    def _describe_roster(self) -> str:
        if self.roster is None:
            return "all workers take part in every step again"
        shares = ", ".join(f"{each.speed:.0%}" for each in self.roster.followers.values())
        cycle = self.roster.spacing * self.roster.forecast.rounds.cycle
        followers = list(self.roster.followers)
        who = "It makes" if len(followers) == 1 else "They make"
        gets = "gets" if len(followers) == 1 else "get"
        text = (
            f"the other workers don't wait for {self._name(followers)}. {who} {shares} of the steps, and"
            f" {gets} the averaged model every {cycle} steps"
        )
        if not self.has_verdict:
            text += ". The workers' data are assumed to be alike, since their first samples are"
        return text

    def _tell(self, topic: str, text: str, done: int | None = None) -> None:
        if self._node.rank == 0 and self._told.get(topic) != text:
            self._told[topic] = text
            self.report(text if done is None else f"{name_next_step(self._script, done)}: {text}")

    def watch(self, averager: StreamAverager, done: int, seconds: float, interval: int) -> None:
        """Note a step that has taken this worker `seconds`, and ask for a check if the plan no longer holds."""
        step_seconds, round_seconds = self._planned
        if not self._script.laggards.sits_out:
            self._step_seconds.append(seconds)
        if done % interval == 0 and not isinstance(averager, FollowerAverager):
            taken = self._node.now() - self._round_began
            self._round_began += taken
            self._paces.append(taken / interval)
            is_delayed = taken > round_seconds and differ_clearly(taken, round_seconds, _CHANGED)
            self._delayed.extend([True, True] if averager.has_waited else [is_delayed])  # the former can't be chance
            averager.has_waited = False
        if done >= self._quiet_until:
            averager.wants_check |= sum(self._delayed) >= _MOST_DELAYED
            if len(self._step_seconds) == _TIMED:
                averager.wants_check |= differ_clearly(self.step_seconds, step_seconds, _CHANGED)
        if self._planned_obstacle is not None:
            averager.wants_check |= self._planned_obstacle != (
                self._script.laggards.why_all_lead() or self._script.laggards.why_all_step
            )
        elif self.roster is not None:
            averager.wants_check |= bool(self._script.laggards.why_all_lead())
        self.is_check_due = averager.is_check_due
        if averager.decision.has_exploded:
            self._tell("explosion", explosions.ADVICE, done)
        if self._verdict_due is None:  # a resumed run measures its gain anew
            self._verdict_due = FIRST_VERDICT if done < FIRST_VERDICT else done + FIRST_VERDICT
        if done >= self._verdict_due:
            self._verdict_due = 4 * done
            if spare := list_spare_workers(averager.decision, averager.conditions):
                self._tell("spare", f"without {self._name(spare)}, the run would now be about as fast", done)
