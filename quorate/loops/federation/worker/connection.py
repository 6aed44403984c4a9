"""A worker's connection to its run. The first process talks to the server, and the others follow it."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.log import print_event
from quorate.core.torch_internals import count_collectives
from quorate.core.warning_kinds import WarningText
from quorate.engines.processes.coroutines import drive
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.member.link import GrpcLink
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.parties.worker import PartyWorker
from quorate.loops.federation.worker import draws
from quorate.loops.federation.worker.departure import Departure
from quorate.loops.federation.worker.preemption import Preempted, Preemption
from quorate.loops.federation.worker.protections import Protections
from quorate.loops.federation.worker.reports import Reports
from quorate.loops.log import RECEIVERS
from quorate.loops.node.team import Team
from quorate.loops.script.seeds import Seed
from quorate.loops.script_warnings import warn_in_script
from quorate.loops.step.watched import WatchedScript
from quorate.programs.rounds import messages
from quorate.programs.rounds.averager import OtherRun
from quorate.programs.rounds.messages import PARAMETERS, Hello, Report, State, Welcome


def _make_hello(
    model: Mapping[str, Tensor], seeds: list[Seed], can_share: bool, patience: float, has_noise: bool
) -> Hello:
    return Hello(
        process=secrets.randbits(52),
        checksum=messages.compute_checksum(model[PARAMETERS]),
        crc=messages.compute_crc(model),
        generators=draws.describe_generators(),
        samplers=draws.describe_samplers(seeds),
        can_share=can_share,
        patience=min(patience, 1e9),
        withholds_metrics=has_noise,
    )


class Connection:
    """See `Processes`; all of a worker's processes make the same calls.

    Args:
        on_news: Called after each `follow`, with the state before it, and with whether the model was given up.
    """

    state: State
    # Only the first process has these:
    reports: Reports
    departure: Departure

    def __init__(
        self,
        script: WatchedScript,
        team: Team,
        parts: ModelParts,
        end_script: Callable[[], None],
        on_news: Callable[[State | None, bool], None],
    ) -> None:
        self._script = script
        self.team = team
        self.parts = parts
        self.settings = parts.setup.settings
        self.workers = self.settings.workers
        self.shards = team.size if team.is_sharded else 1
        self.preemption = Preemption(end_script)
        self._on_news = on_news
        self.worker: PartyWorker | None = None
        self.number = 0
        """That of this worker in the rounds."""
        self.step = 0
        """The steps that the run has done; `first_step` is where this worker has joined it."""
        self.first_step = 0
        self.made = 0
        """The steps that this worker has made, also after the run's end."""
        self.reloads = 0
        self.is_over = False
        self.is_sharing = False
        """Whether the parties share their gradients now."""
        self.is_exchanging = False
        self.is_preempted = False
        self.is_alone = False
        """Whether the other processes may be gone."""
        self.has_left = False
        self.on_merge: Callable[[PartyWorker], None] | None = None
        """Called when the server has changed the weights. If it is given, rounds end before the next step begins."""
        self._news = 0  # how often the first process has had a new state or model for the others
        self._shown: set[str] = set()

    def connect(
        self, invitation: Invitation, seeds: list[Seed], timeout: float, protections: Protections, stack: ExitStack
    ) -> tuple[GrpcLink, dict[str, Tensor]]:
        """Return the link of the first process, and the model with which it has come."""
        model = self.parts.read()
        hello = _make_hello(model, seeds, not self.team.is_sharded, timeout, protections.has_noise)
        setup = self.parts.setup
        spool = None if self.parts.shard is None else self.parts.shard.spool
        arguments = (timeout, print_event, self._keep_team_waiting, protections, spool)
        self._link = GrpcLink(invitation, setup, hello, *arguments)
        stack.callback(self._link.close)
        self.reports = Reports(self._link.now, self.settings.steps, self.warn)
        if not protections.has_noise and self.settings.privacy is None:
            RECEIVERS.append(self.reports.add)
            stack.callback(RECEIVERS.remove, self.reports.add)
        return self._link, model

    def begin_rounds(
        self, model: dict[str, Tensor], describe: Callable[[], Mapping[str, Any]], packer: Any, stack: ExitStack
    ) -> Welcome:
        """Wait for the run's model on the first process."""
        link = self._link
        setup = self.parts.setup
        arguments = (link, self.number, self.parts, model, describe, self._take_report, packer)
        self.worker = PartyWorker(setup.make_method(), *arguments)
        # The graphs of several optimizers may need each other's weights.
        self.worker.awaits_rounds = len(self._script.optimizers) > 1 or self.on_merge is not None
        self.departure = Departure(self.worker, link, setup, self.reports, self.preemption, self.warn)
        stack.callback(self.departure.close)
        self.call(self.worker.begin())
        self.reports.begin()
        self._began = link.now()
        return self.worker.averager.welcome

    def _take_report(self, has_ended: bool) -> Report | None:
        assert self.worker is not None
        if self.worker.averager.reloads != self.reloads:  # its values are of a model that was just given up
            return None
        return self.reports.take(has_ended)

    def call(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a call of the worker; if the server is lost, refuses it, or has another run, save the model."""
        self.is_exchanging = True  # which stays so after an error, since a merge may be incomplete
        try:
            with torch.no_grad():
                result = drive(coroutine)
        except RunError as error:
            if isinstance(error, OtherRun) or not self._link.is_connected:
                raise self.departure.add_rescue(error) from None
            raise
        except Preempted:
            self._script.was_interrupted = True
            raise
        self.is_exchanging = False
        return result

    def _keep_team_waiting(self) -> None:
        if not self.is_alone:
            self.team.keep_waiting()

    def follow(self) -> None:
        """Give all processes the step of the first one, the server's state, and the parameters that have changed."""
        before = getattr(self, "state", None)
        news = self._news
        reloads = self.reloads
        number = 0
        places: list[slice] = []
        if self.worker is not None:
            averager = self.worker.averager
            if averager.changed and self.on_merge is not None:
                self.on_merge(self.worker)
            places, averager.changed = averager.changed, []
            news += bool(places) or averager.state is not before
            self.step = self.worker.step
            self.state = averager.state
            self.is_over = self.worker.is_over
            reloads = averager.reloads
            number = averager.worker
        numbers = [self.step, news, reloads, number, int(self.preemption.is_fatal)]
        self.step, news, reloads, self.number, is_preempted = self.team.wait_for_numbers(numbers)
        self.is_preempted = bool(is_preempted)
        has_reloaded = reloads != self.reloads
        self.reloads = reloads
        if has_reloaded:
            self.parts.reset_optimizers()
            if self.worker is not None:
                self.reports.begin()
        if news != self._news and self.team.size > 1:
            self._share_news(places)
        self._news = news
        self._on_news(before, has_reloaded)

    def _share_news(self, places: Sequence[slice]) -> None:
        own = None
        if self.worker is not None:
            state = self.state.model_dump(mode="json", include=set(State.model_fields))
            own = (state, self.is_over, [(each.start, each.stop) for each in places])
        state, self.is_over, ends = self.team.gather(own)[0]
        if self.worker is None:
            self.state = State.model_validate(state)
        self.team.follow_tensors(self.parts.list_tensors([slice(*each) for each in ends]))

    def follow_model(self) -> None:
        """Give all processes the model of the first one."""
        if self.team.is_sharded:  # the first process may ask the others to load their shards
            self.team.wait_for_numbers([])
        if self.team.size > 1:
            self.team.follow_tensors(self.parts.list_tensors([slice(0, len(self.parts.parameters))]))

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each of this worker's processes."""
        return self.team.gather(value)

    def gather_replicas(self, value: Any) -> list[Any]:
        """Do the same, unless each has its own shard."""
        return [value] if self.team.is_sharded else self.gather(value)

    def count_collectives(self) -> int:
        """Return 0 for a single process, and for shards, whose calls are part of a step."""
        return (count_collectives() or 0) if self.team.size > 1 and not self.team.is_sharded else 0

    def get_step(self) -> int:
        """Return the run's step, as far as this worker knows."""
        return self.step

    def now(self) -> float:
        """Return the seconds since this worker has got the run's model; only its first process counts them."""
        return 0.0 if self.worker is None else self._link.now() - self._began

    def read_own_seconds(self) -> float:
        """Return the time outside the exchanges with the server."""
        return 0.0 if self.worker is None else self.worker.read_own_seconds()

    def log(self, text: str) -> None:
        """Print a line on the first process."""
        if self.worker is not None:
            print_event(text)

    def log_once(self, text: str) -> None:
        """Like `log`, unless the line has been printed."""
        if text not in self._shown:
            self._shown.add(text)
            self.log(text)

    def warn(self, text: WarningText) -> None:
        """Warn once, on the first process."""
        if text not in self._shown and self.worker is not None:
            self._shown.add(text)
            warn_in_script(text)
