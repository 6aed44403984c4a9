"""Saves and restores the state of a loop: on request, and as a part of the optimizer's `state_dict`.

Every training script and framework saves its optimizer. So the state travels in the optimizer's first parameter group,
where PyTorch keeps unknown keys when it loads them, and the next loop finds it there. It is used only with the
parameters that it was taken with: an outer optimizer would otherwise take their difference for progress.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from quorate.core.errors import QuorateError
from quorate.core.trees import leaves
from quorate.core.warning_kinds import Expense
from quorate.loops.group import loop_state
from quorate.loops.group.loads import LoadAdoption, has_memory
from quorate.loops.group.loop_state import RESUMABLE, SavedState, State, warn
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.program_adapter import ProgramState
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.script.clock import Clock
from quorate.loops.script.distributed_checkpoints import OF_RANK_ZERO, PROGRAM_KEY
from quorate.loops.script.hooks import LoadHook, replace_attributes, watch_optimizer_loads
from quorate.loops.script.sharding import get_local, reshard
from quorate.loops.script.wrappers import _count_optimizer_steps

_OTHER_MODEL = "the model's parameters are not those that it was saved with"


def _measure_progress(loop: OptimizerLoop, saved: SavedState | None, clock: Clock) -> int:
    """Return 0 for an optimizer without a state, and otherwise one more than its steps, as far as they are known."""
    if saved is not None:
        return 1 + int(saved._header["step"])
    if not loop.optimizer.state:
        return 1 + clock.time if clock.was_loaded else 0
    return 1 + _count_optimizer_steps(loop.optimizer)


def _make_lost_progress_error(trained_rank: int, other_rank: int, lack: str = "none") -> QuorateError:
    return QuorateError(
        f"rank {trained_rank} has the optimizer state of a checkpoint or an earlier training, but rank {other_rank} has"
        f" {lack}, so they would continue from different steps",
        f"copy the checkpoint of rank {trained_rank} to all machines, and load it in all processes; to start anew,"
        " load no optimizer",
    )


class LoopCheckpoints:
    """Saves and restores the program state of each of a model's optimizers."""

    def __init__(
        self, loops: Sequence[OptimizerLoop], model: ReplicatedModel, clock: Clock, loads: LoadAdoption | None = None
    ) -> None:
        self._clock = clock
        self._early_loads: int | None = 0  # of optimizers, between `start` and the first step; None after that
        self._loads = loads
        self._loops = loops
        self._model = model
        self._everyone = model.everyone
        self._fingerprints: dict[OptimizerLoop, list[Any]] = {}
        self._final_headers: dict[OptimizerLoop, str] = {}
        self._pending: dict[OptimizerLoop, SavedState] = {}  # loaded before the model's parameters
        self._hooks = ExitStack()
        self._model_hook = ExitStack()
        self._saves_common = False
        self._is_on_all = False
        self._was_saved = self._was_asked = self._has_ended = False

    def start(self) -> None:
        """Start the programs from the states stored in the optimizers, if any; all processes must call this."""
        found = {loop: self._take_from_optimizer(loop) for loop in self._loops}
        for loop, saved in found.items():
            if saved is not None and not self._matches_model(saved):
                self._report_unused(_OTHER_MODEL)
                found[loop] = None
        self._model.broadcast()
        if self._model.is_sharded or not self._loops[0].traits.equal_replicas:
            self._model.outside.record_common_values(
                without=[each for loop in self._loops for each in loop.find_parameters().values() if each.requires_grad]
            )
        for loop, saved in found.items():
            if saved is None:
                loop.start(ProgramState())
            else:
                self._restore(loop, saved)
            optimizer = loop.optimizer
            self._hooks.enter_context(optimizer.register_state_dict_post_hook(partial(self._add_to_state_dict, loop)))
            self._hooks.enter_context(watch_optimizer_loads(optimizer, partial(self._after_loading, loop)))

    def begin_training(self) -> None:
        """Raise if only some processes have loaded an optimizer since `start`; all processes must call this."""
        have_loaded = [bool(count) for (count,) in self._everyone.gather_numbers([self._early_loads or 0])]
        self._early_loads = None
        if any(have_loaded) and not all(have_loaded):
            raise _make_lost_progress_error(have_loaded.index(True), have_loaded.index(False))

    def finish(self) -> None:
        """Store each program's final state in its optimizer, after the workers have averaged their models."""
        self._has_ended = True
        for loop in self._loops:
            if self._is_worth_keeping(loop):
                self._hand_over(loop)

    def require_whole_saves(self) -> None:
        """Raise before a step if the checkpoints so far could not continue the training."""
        if self._was_saved and not self._was_asked:
            raise QuorateError(
                "with a sharded model, `optimizer.state_dict()` lacks the outer momentum, which a resumed run needs",
                "save `loop.state_dict()` of each process, too",
            )

    def _hand_over(self, loop: OptimizerLoop) -> None:
        """Move a program's state into its optimizer. The loop keeps no reference, so that the next loop can free it."""
        node = self._everyone.node
        in_use = set()
        if loop.node.is_exchanging:
            in_use = {id(each) for _, each in leaves(loop.node.state.own, "")}
        state = loop_state.capture(loop, node.rank, node.size, {}, False, lambda each: id(each) not in in_use)
        loop.optimizer.param_groups[0][PROGRAM_KEY] = state
        self._final_headers[loop] = state["header"]
        loop.node.state = ProgramState(loop.node.state.step)

    def _read_final_state(self, loop: OptimizerLoop) -> State:
        """Return the state that an ended loop has left in its optimizer, with the optimizer's own."""
        state = loop.optimizer.param_groups[0].get(PROGRAM_KEY)
        if state is None or state["header"] != self._final_headers[loop]:
            raise QuorateError(
                "the loop has ended, and its optimizer no longer holds its state",
                "call `loop.state_dict()` before the optimizer is loaded or passed to another loop",
            )
        return SavedState(state, loop).add_optimizer()

    def close(self) -> None:
        """Remove all hooks."""
        self._hooks.close()
        self._model_hook.close()

    @contextmanager
    def save_common(self) -> Iterator[None]:
        """Make state dicts taken within this context hold only what all processes have in common."""
        with replace_attributes(self, _saves_common=not self._model.is_sharded):  # shards each have their own state
            yield

    @contextmanager
    def save_on_all(self) -> Iterator[None]:
        """Do the same for optimizers, but leave `loop.state_dict()` each process's own; all must enter this context."""
        fingerprints = {}
        for loop in self._loops:
            own = loop_state.take_fingerprint(loop)
            if own is not None and not self._model.is_sharded:
                fingerprints[loop] = self._everyone.gather_json(own)
        with self.save_common(), replace_attributes(self, _fingerprints=fingerprints, _is_on_all=True):
            yield

    def state_dict(self) -> dict[str, Any]:
        """Return the loop state of each optimizer, keyed by the optimizer's index."""
        self._require_resumable()
        self._was_asked = True
        capture = self._capture_own if self._is_on_all else self._capture
        return {str(number): capture(loop, with_optimizer=True) for number, loop in enumerate(self._loops)}

    def load_state_dict(self, states: Mapping[str, Any]) -> None:
        """Restart the programs from the result of `state_dict`; all processes must call this."""
        self._require_resumable()
        if not isinstance(states, Mapping) or list(states) != [str(number) for number in range(len(self._loops))]:
            raise QuorateError(
                f"this is not the state of a loop with {len(self._loops)} optimizer{'s' * (len(self._loops) > 1)}",
                "pass what `loop.state_dict()` has returned",
            )
        reshard(self._model.module)
        found = [SavedState(state, loop) for state, loop in zip(states.values(), self._loops, strict=True)]
        for saved in found:
            if mismatch := saved.find_mismatch():
                raise QuorateError(
                    f"the state does not belong to this loop: {mismatch}", "use the settings that it was saved with"
                )
        self._pending.clear()
        for loop, saved in zip(self._loops, found, strict=True):
            self._restore(loop, saved)

    def drop_pending(self) -> None:
        """Discard a loop state loaded with an optimizer if the matching model parameters were never loaded."""
        if self._pending:
            self._report_unused(_OTHER_MODEL)
            for loop in self._pending:
                self._model.replicas.broadcast([self._model.get_own_value(each) for each in loop.trained.values()])
                loop.start(ProgramState(), tuple(loop.trained))
                if self._loads is not None:
                    self._loads.reset(loop)
            self._pending.clear()
        self._model_hook.close()

    def _require_resumable(self) -> None:
        """Raise `QuorateError` if the loop's training program does not support saving its state."""
        loop = self._loops[0]
        if not loop.traits.resumable_in_loop:
            raise QuorateError(
                f"the state of `{loop.name or 'this program'}` can't be saved in a loop",
                f"save model and optimizer within `with loop.averaged():`, or use one of {', '.join(RESUMABLE)}",
            )

    def _is_worth_keeping(self, loop: OptimizerLoop) -> bool:
        """Return whether a loop's program is resumable, and has state of its own to save."""
        if not loop.traits.resumable_in_loop:
            return False
        if loop_state._is_own_program(loop_state.describe_program(loop)):  # it may have state that it does not declare
            return True
        return not loop.traits.equal_replicas or has_memory(loop)

    def _capture(self, loop: OptimizerLoop, with_optimizer: bool) -> State:
        """Return the state that the present context wants saved."""
        if self._saves_common:
            loaded = None if self._loads is None else self._loads.find_changed(loop)
            return loop_state.capture_common(loop, self._everyone.node.size, loaded, self._fingerprints.get(loop, ()))
        return self._capture_own(loop, with_optimizer)

    def _capture_own(self, loop: OptimizerLoop, with_optimizer: bool) -> State:
        """Return a snapshot of this process's state for one loop.

        It includes the model tensors that may differ between workers.
        """
        reshard(self._model.module)
        if loop in self._final_headers:
            return self._read_final_state(loop)
        own = {}
        loaded = None
        are_equal = self._has_ended or (loop.traits.equal_replicas and not self._model.is_sharded)
        if not are_equal:
            tensors = loop.trained | loop.find_statistics()
            own = {name: self._model.get_own_value(each) for name, each in tensors.items()}
            if loop is self._loops[0]:
                own |= self._model.outside.capture()
            if self._loads is not None:
                loaded = self._loads.find_changed(loop)
        node = self._everyone.node
        return loop_state.capture(loop, node.rank, node.size, own, with_optimizer, self._model.is_set_aside, loaded)

    def _restore(self, loop: OptimizerLoop, saved: SavedState) -> None:
        """Load a saved program state into the tensors of one optimizer's loop."""
        saved.restore(self._everyone, self._model.replicas, loop.find_parameters() | loop.find_statistics())
        if saved.own_values is None:
            self._model.outside.unify()
        else:
            self._model.outside.restore(saved.own_values)
        if self._loads is not None:
            self._loads.reset(loop, saved.loaded)
            self._loads.untrained.clear()

    def _add_to_state_dict(self, loop: OptimizerLoop, _: Any, state_dict: dict[str, Any]) -> None:
        """Add the loop's state to the first parameter group of an optimizer's `state_dict`, unless sharded."""
        if not self._is_worth_keeping(loop):
            return
        if self._model.is_sharded:  # `torch.distributed.checkpoint` would take one process's state for that of all
            self._was_saved |= loop.traits.has_outer_state  # no common checkpoint has a codec's residuals
        else:
            state_dict["param_groups"][0][PROGRAM_KEY] = self._capture(loop, with_optimizer=False)

    def _after_loading(self, loop: OptimizerLoop, _: Any) -> None:
        """After `optimizer.load_state_dict`, restore the loop state in it, or defer that until the model is loaded."""
        if self._early_loads is not None:
            self._early_loads += 1
        if PROGRAM_KEY not in loop.optimizer.param_groups[0]:
            return
        if self._early_loads is not None and self._loads is not None:
            # A process that has loaded nothing would not take part in the next collective call.
            for rank in self._loads.list_absent(f"load {self._early_loads} of a checkpoint's optimizer", loop):
                raise _make_lost_progress_error(self._everyone.node.rank, rank)
        if (saved := self._take_from_optimizer(loop)) is not None:
            self._pending[loop] = saved
            self._restore_pending()
            if self._pending:
                self._model_hook.close()
                hook = self._model.module.register_load_state_dict_post_hook(
                    LoadHook(lambda *_: self._restore_pending())
                )
                self._model_hook.enter_context(hook)

    def _restore_pending(self) -> None:
        """Restore the deferred loop states whose matching parameters the model now has."""
        for loop, saved in list(self._pending.items()):
            if self._matches_model(saved):
                self._restore(loop, self._pending.pop(loop))

    def _take_from_optimizer(self, loop: OptimizerLoop) -> SavedState | None:
        """Remove the state from an optimizer, and return it if all processes have one that fits the loop."""
        state = loop.optimizer.param_groups[0].pop(PROGRAM_KEY, None)
        is_of_other_shard = state is not None and loop_state.is_of_other_shard(state, loop)
        if state is not None and not is_of_other_shard and state.get(OF_RANK_ZERO):
            state = loop_state.broadcast_common(state, self._everyone)
        saved = None if state is None or is_of_other_shard else SavedState(state, loop)
        mismatch = "" if saved is None else saved.find_mismatch()
        own = [saved is not None, not mismatch, _measure_progress(loop, saved, self._clock), is_of_other_shard]
        present, fitting, progress, foreign = zip(*self._everyone.gather_numbers(own), strict=True)
        if any(foreign):
            if loop.traits.has_outer_state:
                self._report_unused("it is that of another shard; save `loop.state_dict()` of each process, too")
            return None
        least = progress.index(min(progress))
        is_new = progress[least] <= 1 and not present[least]  # a constructor may make a state, as Adagrad's does
        if is_new and max(progress) > progress[least]:
            # Equal models don't help, since the script takes its epoch and its scheduler from the checkpoint, too.
            raise _make_lost_progress_error(progress.index(max(progress)), least)
        must_agree = loop.traits.equal_replicas or (all(present) and all(fitting))
        behind = least if must_agree else 0
        is_comparable = all(present) or loop.traits.equal_replicas
        if is_comparable and max(progress) > progress[behind] and self._have_different_models(loop):
            raise _make_lost_progress_error(progress.index(max(progress)), behind, "an older one")
        if any(present) and not (all(present) and all(fitting)):
            self._report_unused(mismatch or "not all processes have loaded it")
            return None
        return saved

    def _have_different_models(self, loop: OptimizerLoop) -> bool:
        """Return whether an optimizer's parameters differ between any workers; all processes must call this."""
        different = self._model.replicas.find_different([get_local(each) for each in loop.find_parameters().values()])
        return any(count for (count,) in self._everyone.gather_numbers([len(different)]))

    def _matches_model(self, saved: SavedState) -> bool:
        """Return whether any process has the parameters that its state was saved with; all may have loaded rank 0's."""
        return any(found for (found,) in self._everyone.gather_numbers([saved.matches_model()]))

    def _report_unused(self, cause: str) -> None:
        """Warn that the loop state in the optimizer is ignored, and why."""
        warn(
            self._everyone,
            Expense(f"the state of an earlier loop in the optimizer is not used, and the program starts anew: {cause}"),
        )
