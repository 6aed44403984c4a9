"""A script's model and optimizers, with the guards that watch what it does to them. No guard communicates."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.loops.findings import Finding, Findings
from quorate.loops.parties.same_model import check_outside_parameters
from quorate.loops.script import distributed_checkpoints, search
from quorate.loops.script.between_passes import BetweenPasses
from quorate.loops.script.clock import Clock
from quorate.loops.script.compensation import CompensationView
from quorate.loops.script.facts import ScriptFacts
from quorate.loops.script.hooks import hide_from_copies, watch_optimizer_loads
from quorate.loops.script.loads import Loads
from quorate.loops.script.own_model_uses import OwnModelUses
from quorate.loops.script.same_batches import _SPLIT_BATCHES, FirstBatch
from quorate.loops.script.same_data import is_split, summarize_contents
from quorate.loops.script.shown_model import ShownModel
from quorate.loops.script.wrappers import (
    _list_layers,
    _list_noisy_optimizers,
    _require_own_optimizers,
    unwrap_model,
    unwrap_optimizers,
)
from quorate.loops.script.writes import Writes
from quorate.loops.step.added_momentum import drop_waiting_steps
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.repeated_steps import RepeatedSteps
from quorate.loops.step.transport import Transport
from quorate.loops.step.unoptimized import UnoptimizedParameters
from quorate.training.division import Division
from quorate.training.optimizer_trial import Behaviour, try_optimizer
from quorate.training.step_response import StepResponse, observe_steps

_NOTICEABLE_LAG = 0.1  # of the steps; a model that lacks more counts as worse than one machine's


class WatchedScript:
    """The arguments `model` and `optimizer` of `quorate.distributed`, without their wrappers.

    Args:
        length: The argument `steps`.
        accept: The argument of that name.

    Raises:
        QuorateError: If the optimizers can't train the model.
    """

    first_batch: FirstBatch
    _transport: Transport

    def __init__(
        self,
        model: nn.Module,
        optimizer: Any,
        sends_gradients: bool = True,
        length: int | None = None,
        accept: Collection[Finding] = (),
    ) -> None:
        self.findings = Findings(accept)
        self._length = length
        self.noisy_optimizers = _list_noisy_optimizers(optimizer)
        if sends_gradients and any(self.noisy_optimizers):
            raise QuorateError(
                "Opacus adds noise only in its step, so the workers of a process group could exchange unprotected"
                " gradients",
                "give `federation=`, and start each process as a worker of its own; or use Opacus's"
                " `DifferentiallyPrivateDistributedDataParallel`",
            )
        self.model = unwrap_model(model)
        self.optimizers = unwrap_optimizers(optimizer)
        _require_own_optimizers(self.model, self.optimizers)
        self.layers = _list_layers(optimizer)
        """Each optimizer after those that wrap it, such as Lookahead."""
        self.shown = ShownModel(self.model)
        self.between_passes = BetweenPasses()
        self.loads = Loads(self.shown, len(self.optimizers), self._get_trained)
        self.writes = [Writes(partial(self._get_trained, number)) for number in range(len(self.optimizers))]
        self.clock = Clock()
        self.uses = OwnModelUses(
            self.has_own_model,
            lambda: self.clock.made,
            self.findings,
            lambda text: self._transport.processes.warn(text),
        )
        self.uses.measure_weights = lambda: [each.measure() for each in self.writes]
        self.division = Division()
        self.may_repeat_data = False
        """Whether the script is yet to be told if all workers pass over the same data."""
        self.has_same_data = False
        """Whether `split_work` has found the same samples on all processes."""
        self.loader: DataLoader[Any] | None = None
        """That of the first pass of `split_work`, if it has one."""
        self.is_in_iteration = False
        """Whether the script's own code of an iteration of `split_work` is running."""
        self.unoptimized = UnoptimizedParameters(self.model, self.optimizers)
        self.repeated_steps = RepeatedSteps(self.layers)
        self.given = ScriptFacts()
        """The facts that the script's arguments give."""
        self.facts = ScriptFacts()
        """Those with which the loop runs."""
        self.same_batch_remedy = _SPLIT_BATCHES
        """What to tell the script if all processes have the same first batch."""
        self.is_enclosed = True
        """Whether a `with` encloses the loop, after which an interrupted script goes on."""
        self.was_interrupted = False
        self._has_started = False
        self._guessed_steps = 0
        self._had_state = False
        self._has_stepped = False

    @cached_property
    def behaviours(self) -> list[Behaviour]:
        """What a trial shows of each optimizer; only local steps depend on it."""
        found = []
        for layers in self.layers:
            tried = [try_optimizer(each) for each in layers]
            found.append(tried[-1]._replace(conflict=max(each.conflict for each in tried)))
        return found

    def observe_steps(self) -> list[StepResponse]:
        """Return how each optimizer's steps respond to its gradients; only a clock depends on that."""
        return list(map(observe_steps, self.optimizers, self.behaviours))

    def describe_undone_merges(self) -> str:
        """Return why the script can't take local steps; "" if it can."""
        for layers, behaviour in zip(self.layers, self.behaviours, strict=True):
            if behaviour.undoes_merges:
                return (
                    f"the optimizer `{type(layers[0]).__name__}` {behaviour.conflict}, so its"
                    " steps would undo each average of the workers' models"
                )
        return ""

    def view_compensation(self, layout: Layout, parameters: Sequence[Tensor]) -> CompensationView | None:
        """Return what the optimizers have yet to add to some parameters, if any of them has Kahan summation."""
        pairs = zip(self.optimizers, self.behaviours, strict=True)
        found = [(optimizer, each.compensation) for optimizer, each in pairs if each.compensation is not None]
        return CompensationView(layout, parameters, found) if found else None

    def watch(self, transport: Transport, gradients: Gradients, stack: ExitStack) -> None:
        """Start a transport, and register the hooks on the model; closing `stack` removes them."""
        self._transport = transport
        transport.party.findings = self.findings
        if transport.steps_locally:
            self._require_suitable_optimizers()
        if transport.has_server:
            for each in self.writes:
                each.count_unchecked = lambda: 2 * transport.common.count_lag()  # until it is sent, and answered
        self.loads.watch(self.model, stack)
        self.first_batch = FirstBatch(self.model, lambda wrapper: None)
        stack.callback(self.first_batch.close)
        self._keep_clock(stack)
        transport.start(gradients, stack)
        self._has_started = True
        self._continue_run()
        check_outside_parameters(self.model, self.optimizers, transport.party, self.findings)
        stack.enter_context(hide_from_copies(self.model.modules(), self.uses.note_copy))
        if transport.steps_locally:
            self.uses.watch(self.model, self.optimizers, stack)
        stack.callback(self.between_passes.close)

    def _keep_clock(self, stack: ExitStack) -> None:
        """Let the clock travel in the first optimizer's state, which every script saves."""
        clock = self.clock
        optimizer = self.optimizers[0]
        distributed_checkpoints.adapt_saving()
        self._load_clock(optimizer)
        stack.enter_context(watch_optimizer_loads(optimizer, self._load_clock))
        stack.enter_context(optimizer.register_state_dict_post_hook(self._save_clock))
        stack.callback(lambda: clock.save(optimizer.param_groups[0], optimizer))
        for each in self.optimizers:
            stack.enter_context(watch_optimizer_loads(each, drop_waiting_steps))
            stack.callback(drop_waiting_steps, each)

    def _save_clock(self, optimizer: Any, state: dict[str, Any]) -> None:
        self.clock.save(state["param_groups"][0], optimizer)

    def _load_clock(self, optimizer: Any) -> None:
        self.clock.load(optimizer)
        # PyTorch makes one step to create the state into which it would load.
        self._had_state = any(optimizer.state.values()) and self.clock.updates != 1
        if self._has_started:
            self._continue_run()

    def _continue_run(self) -> None:
        """Set the clock at once if the loop ends at `steps` also without `split_work`; a server counts by itself."""
        if self._length is not None and not self._transport.has_server:
            self.guess_clock()

    def guess_clock(self) -> None:
        """Take a checkpoint without a clock for the first part of this run, unless it has more steps than that."""
        steps = self.clock.unclocked_steps
        if steps and not self.clock.time and (self._length is None or steps < self._length):
            self.clock.continue_unclocked()
            self._guessed_steps = steps

    def _tell_of_missing_clock(self) -> None:
        """Say at the first step where the clock has begun, if that is not obvious."""
        clock = self.clock
        if self._guessed_steps and (clock.is_used or clock.outlook.earlier_steps):
            self._transport.processes.log(
                f"the checkpoint holds no clock, so the {self._guessed_steps} steps of its optimizer count as one"
                " machine's, also for `loop.steps` and `steps=`"
            )
        elif clock.is_used and self._length is not None and clock.time - clock.made >= self._length:
            self._transport.processes.log(
                f"the optimizer's clock is at {clock.time - clock.made} already, so `steps={self._length}` does not"
                " mark the end of this loop; give the steps of the whole run, with those before the checkpoint"
            )
        elif self._had_state and clock.is_used and clock.time == clock.made and not clock.was_loaded:
            self._transport.processes.log(
                "the optimizer has a state, but no clock, so `loop.steps` and `steps=` count from here; if this run"
                " continues one of a single machine, give only the remaining steps as `steps`"
            )

    def describe_data(self) -> list[int]:
        """Return a checksum of the data of each loader that this process passes over whole, without `split_work`."""
        if not self.may_repeat_data:
            return []
        loaders = [each for each in search.find_loaders() if not is_split(each)]
        # An iterable data set may choose its part in any way.
        indexed = [each for each in loaders if not isinstance(each.dataset, torch.utils.data.IterableDataset)]
        return sorted(summarize_contents((each.dataset, each.sampler)) for each in indexed)

    def tell_of_repeated_data(self, condition: str) -> None:
        """Say that the passes multiply."""
        self._transport.processes.log(
            f"{condition}, the passes over them multiply: the script ends no sooner, and may overfit; iterate over"
            " `quorate.split_work(loader)` within the `with`"
        )

    def _require_suitable_optimizers(self) -> None:
        """Refuse optimizers whose local steps may give a worse model."""
        for optimizer, behaviour in zip(self.optimizers, self.behaviours, strict=True):
            name = type(optimizer).__name__
            if behaviour.rounds_randomly and self._transport.extrapolates:
                self.findings.require_accepted(
                    "stochastic rounding",
                    f"the optimizer `{name}` rounds stochastically, and outer momentum magnifies that noise, so the"
                    " model may be worse than one machine's",
                    'use "auto" or "local_sgd"',
                )
            if behaviour.failure:
                self.findings.require_accepted(
                    "untested optimizer",
                    f"a trial of the optimizer `{name}` has failed ({behaviour.failure}), so it is unknown whether it"
                    " continues from averaged weights",
                    'if it keeps a copy of the weights, such as master weights, use "synchronous_sgd"',
                )

    def _get_trained(self, optimizer: int) -> Mapping[str, Tensor]:
        return self._transport.common.get_trained(optimizer)

    def has_own_model(self) -> bool:
        """Return whether the model differs from the workers' common one now."""
        return not self.shown.is_active and self._transport.common.has_own_model()

    def is_far_ahead_of_common(self) -> bool:
        """Return whether the common model lacks so many steps that it is a worse one."""
        return self._transport.common.count_lag() > _NOTICEABLE_LAG * self.clock.made and self.has_own_model()

    @property
    def may_differ(self) -> bool:
        """Whether the workers' next steps may leave them with different models."""
        return self._transport.steps_locally and not self.division.is_exact

    def mark_weights(self) -> None:
        """Note that the weights are the worker's own, and none that the script has swapped in."""
        for each in self.writes if self.is_in_iteration and self.may_differ else ():
            each.mark()

    def require_possible_step(self) -> None:
        """Raise if the other workers would never get the step that begins."""
        self.between_passes.close()
        self.findings.raise_deferred()
        # A CUDA graph replays kernels, but no Python hooks.
        if next(self.model.parameters()).is_cuda and torch.cuda.is_current_stream_capturing():
            raise QuorateError(
                "a CUDA graph captures `optimizer.step()`, so its replays would train each worker alone",
                'call `optimizer.step()` outside `torch.cuda.graph`, or use `torch.compile(mode="reduce-overhead")`',
            )
        if self.shown.is_active:
            raise QuorateError(
                "the loop has made a step within `loop.common()`, `loop.averaged()` or `loop.checkpoint()`, which"
                " would be undone",
                "train outside these contexts; to keep the average in a process group, call `loop.synchronize()`",
            )

    def note_update(self) -> None:
        """Note an optimizer's update, and refuse parameters that something else trains."""
        self.loads.note_step()
        self.unoptimized.note_update()
        if self._has_stepped:
            return
        self._has_stepped = True
        self._tell_of_missing_clock()
        if self.unoptimized.names and self._transport.has_server and self._transport.may_average:
            self._transport.processes.log(  # a process group compares its weights instead
                f"no optimizer has `{self.unoptimized.names[0]}`, so its gradient is not exchanged; if you clip"
                " gradients by their norm, clip only those of the optimizer's parameters"
            )

    def accept_weights(self, optimizer: int, loaded: Iterable[str] | None = None) -> None:
        """Forget the loads and writes since an optimizer's last step; see `Loads.reset`."""
        self.loads.reset(optimizer, loaded)
        self.writes[optimizer].forget()

    def check_writes(self, optimizer: int, is_last: bool = False) -> None:
        """Check the writes since an optimizer's last step; `is_last`: an average follows, and no update."""
        self.uses.forget_swapped_weights()
        self.writes[optimizer].idle.require_unchanged()
        if self.loads.has_any(optimizer):
            self.writes[optimizer].forget()
        self.writes[optimizer].compare(self._transport.extrapolates and not is_last, is_last)
