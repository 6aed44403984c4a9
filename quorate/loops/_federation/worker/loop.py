"""A script's loop as a worker of a federation: the hooks on its optimizers."""

from __future__ import annotations

import os
import secrets
import warnings
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError, QuorateWarning, RunError
from quorate.core.log import print_event
from quorate.core.prng import Rand
from quorate.core.tensor_files import write_tensors
from quorate.engines.processes.coroutines import drive
from quorate.loops._federation.setup import Settings, to_worker
from quorate.loops._federation.worker import draws
from quorate.loops._federation.worker.gpu import WorkerGpu
from quorate.loops._federation.worker.invitation import Invitation, read_invitation
from quorate.loops._federation.worker.link import GrpcLink
from quorate.loops._federation.worker.model_parts import ModelParts
from quorate.loops._federation.worker.reports import Reports
from quorate.loops._federation.worker.schedules import Schedules
from quorate.loops._federation.worker.script_end import RunEnded, ScriptEnd, describe_interruption, find_script_line
from quorate.loops._federation.worker.team import Team
from quorate.loops._log import RECEIVERS
from quorate.loops.group.replicas import compute_checksum
from quorate.loops.group.training_loop import DistributedLoop
from quorate.loops.script._boost import Boost
from quorate.loops.script._cuda_graphs import refuse_capture
from quorate.loops.script._hooks import LoadHook, hide_from_copies, replace_methods
from quorate.loops.script._loop import Loop
from quorate.loops.script._own_model_uses import OwnModelUses
from quorate.loops.script._script_objects import ScriptObjects
from quorate.loops.script._search import is_or_wraps
from quorate.loops.script._shortened_writes import ShortenedWrites
from quorate.loops.script._step_ends import StepEnds
from quorate.loops.script.same_batches import FirstBatch
from quorate.loops.script.wrappers import unwrap_model, unwrap_optimizers
from quorate.programs._rounds import messages
from quorate.programs._rounds.averager import OtherRun
from quorate.programs._rounds.choice import describe_pace
from quorate.programs._rounds.messages import PARAMETERS, Hello, State
from quorate.programs._rounds.worker import PacedWorker

_SLOW = 0.7  # the share of the run's steps below which a worker says how its data count
_FIRST_STEPS = 16  # of a worker, after which its speed is known
_SAMPLED = 4096  # parameters by which a worker's model is told from the server's


def _make_hello(model: Mapping[str, Tensor], seeds: list[draws.Seed]) -> Hello:
    return Hello(
        process=secrets.randbits(52),
        checksum=messages.compute_checksum(model[PARAMETERS]),
        crc=messages.compute_crc(model),
        generators=draws.describe_generators(),
        samplers=draws.describe_samplers(seeds),
    )


class FederatedLoop(Loop):
    """Trains a model with the other workers of a federation; a context manager.

    Args:
        group: The loop that keeps this worker's processes equal, if it has several. The first one talks to the server.
        timeout: The seconds without a server after which to give up.
        offload: See `WorkerGpu`.
    """

    _state: State

    def __init__(
        self,
        model: nn.Module,
        optimizer: Any,
        settings: Settings,
        invitation: str | os.PathLike[str],
        group: DistributedLoop | None,
        timeout: float,
        objects: ScriptObjects,
        offload: bool | None = None,
    ) -> None:
        self._model = unwrap_model(model)
        self._optimizers = unwrap_optimizers(optimizer)
        self._settings = settings
        self._team = Team(group)
        self._parts = ModelParts(self._model, self._optimizers, settings)
        self._gpu = WorkerGpu(self._parts.parameters.device, offload)
        self._worker: PacedWorker | None = None
        self._now: Callable[[], float] | None = None
        self._objects = objects
        self._step = 0
        self._made = 0  # also after the run's end
        self._step_ends = StepEnds(len(self._optimizers))
        self._is_in_step = False  # whether the rates of the present step are chosen
        self._rates: Sequence[float] | None = None
        self._updates = 0  # of all optimizers
        self._is_over = False
        self._news = 0  # how often the first process has had a new state or model for the others
        self._reloads = 0
        self._first_batch_checksum = 0
        self._samples = 0
        self._before_load: int | None = None
        self._warned: set[str] = set()
        self._script_reads_steps = False
        self._shows_average = False
        self._has_left = False
        self._interrupts = True
        self._has_told_weight = False
        self._uses = OwnModelUses(self._differs_from_server, self._warn)
        self._boosts = [Boost(each) for each in self._optimizers]
        self._writes = ShortenedWrites(lambda: self._parts.trained, lambda: self._state.pace.stretch)
        with ExitStack() as stack:
            self._join(read_invitation(invitation, print_event), timeout, stack)
            self._add_hooks(stack)
            self._cleanup = stack.pop_all()

    @property
    def steps(self) -> int:
        """The global step: the number of steps that the run has done, with those that this worker has skipped."""
        self._script_reads_steps = True
        return self._step

    @property
    def is_over(self) -> bool:
        """Whether the run has ended, and the model is its last one."""
        return self._is_over

    @property
    def is_sharded(self) -> bool:
        """False, since a federation refuses sharded models."""
        return False

    @property
    def shares(self) -> Sequence[int]:
        """How much of a batch each of this worker's processes should get, relative to the others."""
        return [1] if self._team.loop is None else self._team.loop.shares

    def set_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Weight this worker's processes by their numbers of samples, and the worker by their sum."""
        if len(sizes) != len(self.shares) or min(sizes) < 0:
            raise QuorateError(
                f"`sizes` needs a count for each of this worker's {len(self.shares)} processes, got {sizes}",
                "loop.set_batch_sizes([len(batch)])",
            )
        self._samples = int(sum(sizes))
        if self._team.loop is not None:
            self._team.loop.set_batch_sizes(sizes)

    def exchange(self, is_scaled: bool = False) -> None:
        """Exchange the gradients between this worker's processes now; a single process has nothing to exchange."""
        if self._team.loop is not None:
            self._team.loop.exchange(is_scaled)

    def adapt_to_framework(self) -> bool:
        """Leave it to a framework to end its loop when `is_over`; return whether the samplers have got new seeds."""
        self._interrupts = False
        return self._has_new_seeds

    def _join(self, invitation: Invitation, timeout: float, stack: ExitStack) -> None:
        """Get the run's model and step, and other random numbers than the other workers."""
        identity = invitation.identity
        if len(set(self._team.gather(identity.name))) > 1:
            raise QuorateError(
                "the processes of one process group are one worker, but have different invitations",
                "start each worker by itself, with `python` or `torchrun --standalone`",
            )
        seeds = draws.list_seeds(self._objects.list_samplers())
        if self._team.is_first:
            model = self._parts.read()
            link = GrpcLink(
                invitation, self._parts.setup, _make_hello(model, seeds), timeout, print_event, self._team.keep_waiting
            )
            stack.callback(link.close)
            identity = link.wait_for_identity()
        (number,) = self._team.wait_for_numbers([identity.number])
        list_schedulers = partial(self._objects.list_schedulers, self._optimizers)
        self._schedules = Schedules(self._optimizers, list_schedulers, to_worker(number), len(self.shares), self._warn)
        repeats = None
        if self._team.is_first:
            repeats = self._begin_rounds(link, to_worker(number), model, stack)
        self._end = ScriptEnd(self._team, self._now, stack)
        self._follow_worker()
        same_generator, same_samplers = self._team.gather(repeats)[0]
        rand = Rand(self._settings.seed).fold("worker", number, self._step)
        self._has_new_seeds = bool(same_generator or same_samplers)
        if same_generator:
            draws.reseed_generators(rand)
        if same_samplers:
            draws.reseed_samplers(seeds, rand)
        if self._worker is not None:
            note = f"step {self._step}: `{identity.name}` has the run's model; {self._settings.describe()}"
            if self._has_new_seeds:
                note += "; it has new seeds, since another process has used the script's"
            print_event(note)
        self._print_choice()
        if self.is_over:
            self._warn(
                "the server's run has ended already, so this worker trains nothing, and gets its last model; for a new"
                " run, start the server with another --out, and use one `with` for all epochs"
            )

    def _begin_rounds(
        self, link: GrpcLink, worker: int, model: dict[str, Tensor], stack: ExitStack
    ) -> tuple[bool, bool]:
        """Wait for the run's model; return whether another process has had the same generators, and samplers."""
        self._now = link.now
        self._reports = Reports(link.now, self._settings.steps, self._warn)
        RECEIVERS.append(self._reports.add)
        stack.callback(RECEIVERS.remove, self._reports.add)
        self._method = self._parts.setup.make_method()
        self._worker = PacedWorker(self._method, link, worker, self._parts, model, self._describe, self._reports.take)
        self._run(self._worker.begin())
        self._reports.begin()
        welcome = self._worker.averager.welcome
        return welcome.same_generator, welcome.same_samplers

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a call of the worker; if the server has an older or another run, save the model that it would replace."""
        assert self._worker is not None
        try:
            with torch.no_grad():
                drive(coroutine)
        except OtherRun as error:
            averager = self._worker.averager
            path = Path(f"quorate-{averager.training:x}-step-{averager.state.step}.safetensors").resolve()
            write_tensors(path, self._parts.setup.make_state_dict(averager.common))
            hint = "start the server with the run's own folder; if that is lost, begin a new run from the weights in"
            raise RunError(error.problem, f"{hint} {path}") from None

    def _add_hooks(self, stack: ExitStack) -> None:
        untraced: Any = torch.compiler.disable
        for number, optimizer in enumerate(self._optimizers):
            stack.callback(self._boosts[number].undo)
            stack.enter_context(optimizer.register_step_pre_hook(untraced(partial(self._begin_update, number))))
            stack.enter_context(optimizer.register_step_post_hook(untraced(partial(self._end_update, number))))
        for scaler in self._objects.list_scalers():
            stack.enter_context(replace_methods(scaler, step=partial(self._step_scaled, scaler.step)))
        self._first_batch = FirstBatch(self._model, lambda wrapper: None)
        stack.callback(self._first_batch.close)
        hook = LoadHook(self._note_load)
        for module in self._model.modules():
            stack.enter_context(nn.Module._register_load_state_dict_pre_hook(module, hook, with_module=True))
        self._uses.watch(self._model, self._optimizers, stack)
        stack.enter_context(hide_from_copies(self._model.modules(), self._uses.note_copy))

    def _describe(self) -> Mapping[str, Any]:
        schedule = self._schedules.describe()
        rate = max(self._rates or schedule.rates)
        return {
            "first_batch": self._first_batch_checksum,
            "samples": self._samples,
            "rate": rate,
            "schedule": schedule,
            "entry_seconds": self._gpu.entry_seconds,
        }

    def _follow_worker(self) -> None:
        """Give all processes the step of the first one, the server's state, and the parameters that have changed."""
        before = getattr(self, "_state", None)
        news = self._news
        reloads = self._reloads
        places: list[slice] = []
        if self._worker is not None:
            averager = self._worker.averager
            places, averager.changed = averager.changed, []
            news += bool(places) or averager.state is not before
            self._step = self._worker.step
            self._state = averager.state
            self._is_over = self._worker.is_over
            reloads = averager.reloads
        self._step, news, reloads = self._team.wait_for_numbers([self._step, news, reloads])
        if reloads != self._reloads:
            self._reloads = reloads
            self._parts.reset_optimizers()
        if news != self._news and self._team.loop is not None:
            self._share_news(places)
        self._news = news
        if before is not None and describe_pace(self._state.pace) != describe_pace(before.pace):
            self._print_choice()
        if self._state.same_batch:
            self._warn(
                "another process has begun with the same batch, so they may duplicate each other's work; shuffle by"
                " the global generators within the `with`, or pass the loader or its generator as `sampler=`"
            )

    def _print_choice(self) -> None:
        if self._worker is not None and self._settings.program == "auto":
            print_event(f"step {self._step + 1}: {describe_pace(self._state.pace)}")

    def _share_news(self, places: Sequence[slice]) -> None:
        own = None
        if self._worker is not None:
            state = self._state.model_dump(mode="json", include=set(State.model_fields))
            own = (state, self._is_over, [(each.start, each.stop) for each in places])
        state, self._is_over, ends = self._team.gather(own)[0]
        if self._worker is None:
            self._state = State.model_validate(state)
        self._team.follow_tensors(self._parts.list_tensors([slice(*each) for each in ends]))

    def _follow_model(self) -> None:
        if self._team.loop is not None:
            self._team.follow_tensors(self._parts.list_tensors([slice(0, len(self._parts.parameters))]))

    def _load_servers_model(self) -> None:
        if self._worker is not None:
            self._parts.write(self._worker.averager.common)
        self._follow_model()

    def _step_scaled(self, step: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """Call `GradScaler.step`. A step that it skips counts, as it does for the script, whose loop ends no later."""
        updates = self._updates
        result = step(optimizer, *args, **kwargs)
        for number, each in enumerate(self._optimizers):
            if self._updates == updates and is_or_wraps(optimizer, each):
                self._begin_update(number)
                self._end_update(number)
        return result

    def _begin_update(self, number: int, *_: Any) -> None:
        """Give an optimizer the run's learning rates for its step, raised as far as the pace wants."""
        refuse_capture(self._parts.parameters.device)
        if self._shows_average and not self.is_over:
            raise QuorateError("a step within `loop.averaged()` would be undone", "train outside this context")
        if number == 0 and self._step_ends.close():
            self._end_step()
        if not self._is_in_step:
            self._is_in_step = True
            self._begin_step()
        if self.is_over:
            return
        self._require_no_load()
        self._writes.compare(self._made)
        first = sum(len(each.param_groups) for each in self._optimizers[:number])
        rates = None if self._rates is None else self._rates[first:]
        self._boosts[number].apply(self._state.pace.boost, self._state.pace.stretch, rates)

    def _begin_step(self) -> None:
        if not self.is_over:
            self._uses.report(may_resume=False)
            if self._made < _FIRST_STEPS or self._made % _FIRST_STEPS == 0:  # the first process may read them alone
                self._schedules.script_reads_steps = bool(self._team.follow_numbers([self._script_reads_steps])[0])
            self._schedules.round_steps = 2 * self._state.pace.cycle
            self._rates = self._schedules.begin_step(self._step, self._made, self._state.schedule)
            if self._step > self._made and self._settings.steps is None:
                self._warn(
                    "this worker has skipped steps, but the length of the run is unknown: it ends when a worker's own"
                    " loop does, which may be after the end of a learning rate schedule; give `steps` to all workers"
                )
            is_ahead = self._step > self._made or self._schedules.has_taken_over
            if is_ahead and self._interrupts and self._schedules.own.is_exhausted():
                self._send_last_steps()
        if self.is_over or self._has_left:
            self._schedules.own.hold()
            if self._interrupts and not self._may_go_on():
                raise self._interrupt(find_script_line())

    def _may_go_on(self) -> bool:
        return self.is_over and self._end.allow_step(self._made, self._schedules.loaded_steps, self._step)

    def _interrupt(self, line: str) -> RunEnded:
        """Say what has not run of a loop that is left at a line, and return the exception that leaves it."""
        self._was_interrupted = True
        self._load_servers_model()  # the last forward pass has changed the running statistics
        text = describe_interruption(line, self._made, self._step, self._is_enclosed)
        if not self._is_enclosed:
            return RunEnded(text)
        if self._made < self._step or self._uses.has_any_use:
            self._warn(text)
        elif self._worker is not None:  # a loop that is meant to be ended
            print_event(text)
        return RunEnded()

    def _end_update(self, number: int, *_: Any) -> None:
        self._updates += 1
        self._boosts[number].undo()
        if self.is_over:  # the last model stays, whichever optimizer steps
            self._load_servers_model()
        if self._step_ends.add(number):
            self._end_step()
        self._writes.remember()

    def _end_step(self) -> None:
        if not self._made:
            self._first_batch_checksum = self._first_batch._compute_checksum(self._model.parameters()) % (1 << 52)
        self._made += 1
        self._is_in_step = False
        self._end.count_step()
        if self.is_over:
            return
        if self._worker is not None:
            if self._made == 1:
                has_stepped = all(each.state for each in self._optimizers)
                self._gpu.take_over(self._worker.averager, self._method, has_stepped, print_event)
            self._gpu.end_step()
            self._reports.begin_exchange()
            self._run(self._worker.after_step(self._is_step_computed))
            self._reports.end_exchange()
            self._tell_weight(self._made / (self._worker.step - self._worker.averager.welcome.step or 1))
        self._follow_worker()

    def _is_step_computed(self) -> bool:
        self._reports.note_computing()
        return self._gpu.is_computed()

    def _tell_weight(self, speed: float) -> None:
        """Say once what the run minimises, if this worker makes so few of its steps that the weightings differ."""
        if self._has_told_weight or self._made < _FIRST_STEPS or not 0 < speed < _SLOW:
            return
        self._has_told_weight = True
        if self._settings.aggregator == "mean" and self._settings.weighting == "samples":
            print_event(
                f"this worker has made {speed:.0%} of the run's steps. Each trained sample counts once, so its data"
                " count less than a faster worker's; weighting=\"equal\" minimises the mean of the workers' losses"
            )

    def _note_load(self, *_: Any) -> None:
        self._writes.forget()
        if self._before_load is None and not self.is_over and not self._shows_average:
            self._before_load = compute_checksum(self._model.parameters())

    def _require_no_load(self) -> None:
        """Refuse loaded weights, unless the script has put its own back, as after a validation."""
        before, self._before_load = self._before_load, None
        if before is not None and before != compute_checksum(self._model.parameters()):
            raise QuorateError(
                f"weights were loaded after step {self._step}, which the other workers would take for progress",
                "load initial weights before the `with`; to continue a run, load nothing: its server has the model",
            )

    def _warn(self, text: str) -> None:
        if text not in self._warned and self._worker is not None:
            self._warned.add(text)
            warnings.warn(text, QuorateWarning, stacklevel=2)

    @property
    def _has_own_model(self) -> bool:
        return not (self.is_over or self._has_left or self._shows_average)

    def _differs_from_server(self) -> bool:
        if self._worker is None or not self._made or not self._has_own_model:
            return False
        common = self._worker.averager.common[PARAMETERS]
        stride = len(common) // _SAMPLED | 1
        own = self._parts.parameters.sample(stride, len(common)).to(common.device)
        return not torch.allclose(own, common[::stride], rtol=self._parts.precision, atol=0)

    def common(self) -> AbstractContextManager[None]:
        """Return a context with the server's last model, which only the first process of a worker has."""
        if not self._has_own_model:
            return nullcontext()
        if self._worker is None:
            warnings.warn(
                "only the first process of a worker has the server's model, so `loop.common()` shows the worker's own"
                " here; use `loop.averaged()` on all processes",
                QuorateWarning,
                stacklevel=2,
            )
        return self._show_servers_model()

    @contextmanager
    def _show_servers_model(self) -> Iterator[None]:
        lacks_steps = self._differs_from_server()
        own = self._parts.read()
        if self._worker is not None:
            self._parts.write(self._worker.averager.common)
        self._shows_average = True
        try:
            with self._uses.show_common(lacks_steps):
                yield
        finally:
            self._shows_average = False
            self._parts.write(own)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Load the server's last model within this context; all processes of this worker must enter it."""
        if not self._has_own_model:
            yield
            return
        with self._show_servers_model():
            self._follow_model()
            yield
        self._follow_model()

    def checkpoint(self) -> AbstractContextManager[None]:
        """Return `averaged`, since the server keeps the state of the run."""
        return self.averaged()

    def _save_on_any(self, with_state: bool = True) -> AbstractContextManager[None]:
        """Return `common` on the first process, which writes the model."""
        return self.common() if self._team.is_first else nullcontext()

    def begin_batch(self) -> None:
        """See `DistributedLoop.begin_batch`."""
        if self._team.loop is not None:
            self._team.loop.begin_batch()

    def synchronize(self) -> None:
        """Raise a `QuorateError`."""
        self._refuse("synchronize")

    def average_copy(self, model: Any) -> None:
        """Raise a `QuorateError`."""
        self._refuse("average_copy")

    def state_dict(self) -> dict[str, Any]:
        """Raise a `QuorateError`."""
        self._refuse("state_dict")

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Raise a `QuorateError`."""
        self._refuse("load_state_dict")

    def _refuse(self, name: str) -> NoReturn:
        raise QuorateError(
            "the workers of a federation don't wait for each other, and its server keeps the state of the run",
            f"leave out `loop.{name}()`; `with loop.averaged():` loads the server's last model",
        )

    def _send_last_steps(self) -> None:
        """Leave the run, or end it, and load its last model."""
        self._has_left = True
        self._require_no_load()
        for boost in self._boosts:
            boost.undo()
        if not self.is_over:
            self._writes.compare(self._made, is_last=True)
        if self._worker is not None:
            self._run(self._worker.finish())
        self._follow_worker()
        if not self.is_over:
            self._warn(
                f"this worker has left at step {self._step} of {self._settings.steps}, with the model of that step;"
                " the run continues without it"
            )

    def _finish(self) -> None:
        if self._step_ends.close():
            self._end_step()
        if not self._has_left:
            self._send_last_steps()
        if self._end.cut_passes and not self._was_interrupted:
            self._warn(self._end.describe_cut_passes(self._made))
        if self.is_over and not self._was_interrupted:
            self._uses.finish(all_save=False, steps=self._made)
        if self._parts.compute_frozen_checksum() != self._parts.setup.frozen:
            self._warn("parameters that no optimizer of the loop trains have changed; each worker keeps its own")

    def __enter__(self) -> FederatedLoop:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Unless an error occurred, finish the run; then disconnect."""
        has_ended = kind is RunEnded
        with self._cleanup:
            if kind is StopIteration and self._end.cut_passes:
                has_ended = True  # the script has not expected its loader to end
                self._interrupt("`next()`")
            if kind is None or has_ended:
                self._finish()
            elif kind is KeyboardInterrupt:
                self._uses.report_interruption()
        return has_ended
