"""A party's validations through the server: it gets the model to validate, and then the pooled result."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from quorate.core.errors import RunError
from quorate.core.terminal import escape_line
from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.parties import terms
from quorate.loops.federation.parties.fingerprints import compute_fingerprint
from quorate.loops.federation.parties.noisy_validations import ValidationNoise
from quorate.loops.federation.parties.sums import ServerSums
from quorate.loops.federation.parties.worker import PartyWorker
from quorate.loops.node.team import Team
from quorate.loops.parties import tallies
from quorate.loops.parties.binned import Binning, Rows, count_words, gather_rows
from quorate.loops.parties.noisy_counts import Counts
from quorate.loops.parties.sums import OwnMetrics, Pooled
from quorate.loops.script.held_saves import HeldSaves
from quorate.loops.step.watched import WatchedScript
from quorate.programs.rounds.coding import read_message, read_model
from quorate.programs.rounds.messages import Mean, Total
from quorate.training.miniature import list_parameters

_SERVER_GONE = "the run has ended, and its server does not answer"
_MISSED_BEST = (
    "this party has missed a validation with a better `{name}`, {best:.4g}, so its script would take this model for the"
    " best one. The other parties have got this result, and the server keeps the best model in `best.safetensors`"
)
_DROPPED_SAVES = (
    "this party could not repeat the validation of the run's best model, so `{path}` keeps what an earlier process has"
    " saved there"
)
_PERSONAL = (
    "the other parties have made this validation before, when this party's personal layers had other weights than now"
)
_COMPRESSED = "; the server's copy of it is compressed, unless you validate within `with loop.common():`"

Place = tuple[int, int]
Part = tuple[int, Mapping[str, float]]


class Validator:
    """All processes of a party make the same calls.

    Args:
        warn: Shows a warning once.
    """

    def __init__(
        self,
        sums: ServerSums,
        script: WatchedScript,
        parts: ModelParts,
        team: Team,
        warn: Callable[[WarningText], None],
        log: Callable[[str], None],
    ) -> None:
        self._sums = sums
        self._script = script
        self._parts = parts
        self._team = team
        self._warn = warn
        self._paused_at = (-1, -1)  # the script's `_progress` at its last pause
        self._pooled_at = -1
        self._last_place: Place | None = None
        self._steps_missed = 0  # by which the furthest party was ahead at the last validation
        self._earlier: tuple[int, dict[str, Tensor]] | None = None  # the version and the model that a pause has brought
        self._shown: tuple[int, tuple[float, ...]] = (-1, ())  # the version and the fingerprint of the server's model
        self._best: dict[tuple[str, bool], float] = {}  # of the results that the script has got
        self._knows_best = True
        self._saves = HeldSaves(warn, log)
        self._has_personal_layers = False
        settings = parts.setup.settings
        self.noise = None if settings.privacy is None else ValidationNoise(settings)
        """With `privacy`, all that a validation sends of its rows goes through this."""
        self.is_latecomer = False
        """Whether the run had made steps before this process came."""
        self.lacks_result = False
        """Whether the script has missed a result that the others have got, and may decide otherwise than they do."""

    @property
    def has_just_pooled(self) -> bool:
        """Whether the script has made no step since a validation."""
        return self._pooled_at == self._script.clock.made

    @property
    def position(self) -> Place | None:
        """How far the script is; see `Term`."""
        if any(self._script.noisy_optimizers):  # which never takes part in a validation
            return None
        return self._find_place() or (self._script.clock.made + self._steps_missed, 0)

    def _find_place(self) -> Place | None:
        clock = self._script.clock
        if not clock.is_used:
            return None
        if self._last_place is not None and self._last_place[0] == clock.time:
            return clock.time, self._last_place[1] + 1
        return clock.time, 0

    def join_late(self, stack: ExitStack) -> None:
        """Prepare to repeat validations. Their results don't hold if another optimizer has trained layers since."""
        self.is_latecomer = True
        shared = set(map(id, self._parts.trained.values()))
        thread = threading.get_ident()
        clock = self._script.clock

        def note_step(optimizer: Optimizer, *_: Any) -> None:
            # Before the first pass, our own trials step copies of the optimizer.
            if threading.get_ident() == thread and (clock.is_running or clock.made):
                self._has_personal_layers |= shared.isdisjoint(map(id, list_parameters(optimizer)))

        stack.enter_context(register_optimizer_step_post_hook(note_step))

    # The model to validate.

    @property
    def _progress(self) -> tuple[int, int]:
        """A value that changes with each step, also with one that this party only repeats."""
        return self._script.clock.made, self._script.clock.time

    @property
    def has_earlier_model(self) -> bool:
        """Whether the last pause has brought a model."""
        return self._team.gather(self._earlier is not None)[0] is True

    def pause(self, takes_model: bool = True) -> None:
        """Wait until the server's model has all parties' steps, once after a step.

        Args:
            takes_model: Whether `load_model` follows, which needs the model that the others validate at this place.
        """
        clock = self._script.clock
        if self._paused_at == self._progress:
            return
        self._paused_at = self._progress
        self._earlier = None
        self._check_writes()

        async def ask(worker: PartyWorker) -> bool:
            if not (clock.is_behind or worker.is_over):
                await worker.hand_in()
            while not worker.is_over or self.is_latecomer:
                place = self._find_place() if takes_model else None
                try:
                    answer = await self._sums.ask(worker, self._sums.make_term(worker, "pause", place=place), {})
                except RunError:
                    if worker.is_over:  # the server of a finished run may be gone
                        break
                    raise
                if answer is None:
                    continue
                total, packet = answer
                if total.version >= 0:
                    self._earlier = (total.version, read_model(packet.tensors, self._parts.setup.make_templates()))
                return total.is_past
            return False

        if self._sums.run(ask):
            self._saves.begin()

    def _check_writes(self) -> None:
        """Compare the weights before a round may be merged, which is no write of the script."""
        for each in range(len(self._script.optimizers)):
            self._script.check_writes(each)

    def load_model(self, worker: PartyWorker) -> None:
        """Load the server's last model, or that which the other parties have validated at this place."""
        version, model = worker.averager.state.version, worker.averager.common
        if self._earlier is not None and self._paused_at == self._progress:
            version, model = self._earlier
        self._parts.write(model)
        self._shown = (version, self._compute_fingerprint())

    def _compute_fingerprint(self) -> tuple[float, ...]:
        return compute_fingerprint(self._parts.sample())

    # The result.

    def pool(self, own: OwnMetrics, shares_gradients: bool) -> Pooled:
        """See `Sums.pool`. The script holds the weights that it has validated until its next step."""
        script = self._script
        place = self._find_place()
        parts: list[Part] = self._team.gather([own.rows, dict(own.values)])
        counted = gather_rows(own.counted, self._team.gather)
        if counted is None:
            raise RunError("the processes of this party pass different metrics", "call `pool_metrics` alike in all")
        has_own_model = self._team.gather(own.is_of_own_model)[0]
        fingerprint = self._compute_fingerprint() if self._team.is_first else ()
        was_shown = script.shown.is_active
        if not was_shown:
            self._check_writes()
            script.between_passes.show_model(self._hold_weights)
        # The server may send a round or a whole model meanwhile, which must reach the worker's own weights.
        with script.shown.suspend():
            has_handed_in = not was_shown and not has_own_model
            if has_handed_in:
                self.pause(takes_model=False)
            self._pooled_at = script.clock.made

            async def ask(worker: PartyWorker) -> dict[str, Any]:
                version = self._find_version(worker, fingerprint, has_handed_in)
                # The fingerprint of other weights would tell of this party's data, unless the gradients are shared.
                # Even then, the script may have computed them from its rows, which epsilon would not cover.
                is_public = version >= 0 or (shares_gradients and self.noise is None)
                fields: dict[str, Any] = {"place": place, "version": version}
                fields["fingerprint"] = fingerprint if is_public else ()
                name, maximizes = own.goal or ("", False)
                fields |= {"name": name, "maximizes": maximizes, "ticket": secrets.randbits(52) + 1}
                fields["best"] = None if own.goal is None else self._best.get(own.goal)
                total = Total(sequence=0, problem=_SERVER_GONE)
                with suppress(RunError) if worker.is_over else nullcontext():
                    if self.noise is None:
                        total = await self._send(worker, parts, counted, fields)
                    else:
                        assert own.noisy is not None
                        total = await self._send_noisy(worker, own.noisy, self.noise, fields)
                if total.are_apart and has_handed_in and worker.shares_gradients:
                    # After a lost connection, what the codec has left out differs between the parties, and would stay.
                    worker.averager.discard_steps()
                return total.model_dump(mode="json")

            total = Total.model_validate(self._sums.run(ask))
        self._last_place = place
        if total.clock:
            self._steps_missed = round(total.clock) - script.clock.made
        pooled = self._accept(total, own.goal)
        if shares_gradients and not was_shown:
            return pooled._replace(note=pooled.note + _COMPRESSED)
        return pooled

    @contextmanager
    def _hold_weights(self) -> Iterator[None]:
        """Keep the present weights in the model while a round changes the worker's own, unless the script writes."""
        with self._script.shown.show(self._parts.set_aside), self._script.shown.keep_writes():
            yield

    def _find_version(self, worker: PartyWorker, fingerprint: tuple[float, ...], has_handed_in: bool) -> int:
        """Return the version of the server's model that the script has validated; -1 if it has validated another.

        Args:
            has_handed_in: Whether the worker has sent these weights to the server only after their validation.
        """
        if has_handed_in:
            return worker.averager.state.version
        version, expected = self._shown
        return version if fingerprint == expected else -1

    async def _send(
        self, worker: PartyWorker, parts: Sequence[Part], counted: Sequence[Rows], fields: dict[str, Any]
    ) -> Total:
        """Send a validation until a server has answered it."""
        sums = self._sums
        rows = sum(rows for rows, _ in parts)
        own = tallies.add_tallies(parts)
        fields = fields | {"names": tuple(own)}
        binning = Binning(counted)
        while True:
            words = tallies.encode(rows, [own.get(each, tallies.Tally()) for each in fields["names"]], sums.has_masks)
            words = torch.cat([words, binning.count().int()])
            stage = {"forms": binning.forms, "stage": binning.stage, "edges": binning.compute_checksum()}
            # A party without rows adds no words, so that the key holders count only those that hide each other.
            term = sums.make_term(worker, "tally", numbers=len(words) if rows else 0, **fields, **stage)
            answer = await sums.ask(worker, term, sums.pack(term, words) if rows else {})
            if answer is None:
                fields["is_repeated"] = True
            elif not answer[0].repeats:
                return answer[0]
            elif terms.NUMBERS in answer[1].tensors:
                like = torch.empty(count_words(binning.forms, binning.stage), dtype=torch.int64, device="meta")
                binning.follow(read_message(answer[1].tensors, terms.NUMBERS, (like,))[0])
            else:
                binning = Binning(counted)
                fields["names"] = answer[0].names or fields["names"]

    async def _send_noisy(
        self, worker: PartyWorker, counts: Counts, noise: ValidationNoise, fields: dict[str, Any]
    ) -> Total:
        """Do the same with noise. A party without rows sends its share of that, too."""
        sums = self._sums
        fields = fields | {"forms": counts.forms, "noise": noise.demand}
        released = None
        while True:
            if released is None:
                term = sums.make_term(worker, "tally", is_fault=not noise.payments.can_pay_validation, **fields)
                answer = await sums.ask(worker, term, {})
            else:
                words, deviation = released
                term = sums.make_term(worker, "tally", stage=1, numbers=len(words), deviation=deviation, **fields)
                answer = await sums.ask(worker, term, sums.pack(term, words))
            released = None
            if answer is None:
                fields["is_repeated"] = True
            elif not answer[0].repeats:
                return answer[0]
            elif answer[0].wants_counts:
                released = noise.release(counts)

    def _accept(self, total: Total, goal: tuple[str, bool] | None) -> Pooled:
        """Return what the script may learn of a total, and follow whether it knows the run's best result."""
        problem = escape_line(total.problem)
        if total.is_past and self._has_personal_layers and not problem:
            total = total.model_copy(update={"means": {}, "problem": _PERSONAL})
            problem = _PERSONAL
        if goal is not None:
            problem = self._follow_best(total, goal) or problem
        self.lacks_result |= bool(problem) and (total.is_past or not total.problem)
        if not total.is_past:
            self.close()
        if problem:
            return Pooled(problem=problem)
        return Pooled(total.parties, total.rows, total.means, total.absent, escape_line(total.note))

    def _follow_best(self, total: Total, goal: tuple[str, bool]) -> str:
        """Return why the script must not get a result, which it would wrongly take for the best; "" if it may."""
        name, maximizes = goal
        choose = max if maximizes else min
        value = total.means.get(name, Mean(None, 0, 0)).value
        known = [each for each in (self._best.get(goal), value) if each is not None]
        best = choose(known, default=None)
        clock = self._script.clock
        has_resumed = clock.updates > clock.made  # its checkpoint has the script's own best result
        self._knows_best = has_resumed or total.best is None or (best is not None and choose(best, total.best) == best)
        if value is not None and not self._knows_best and not total.is_past:
            return _MISSED_BEST.format(name=name, best=total.best)
        if best is not None:
            self._best[goal] = best
        return ""

    def close(self) -> None:
        """Write what the script has saved while it repeated earlier validations, unless it has missed the best one."""
        for path in self._saves.end(keeps=self._knows_best):
            self._warn(Expense(_DROPPED_SAVES.format(path=path)))
