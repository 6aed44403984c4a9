"""Lets the workers of a process group continue from weights that their scripts have loaded."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import nn

from quorate.core.errors import QuorateError
from quorate.core.log import print_event
from quorate.core.warning_kinds import Expense
from quorate.exchange.codecs.identity import Identity
from quorate.loops.group.loop_state import warn
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.outside_state import BufferSync
from quorate.loops.group.program_adapter import ProgramState
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.node.replicas import Replicas
from quorate.loops.script.sharding import get_local
from quorate.loops.script.slots import Slot, is_statistic
from quorate.loops.step.watched import WatchedScript


def has_memory(loop: OptimizerLoop) -> bool:
    """Return whether a loop's program has state beyond the parameters: outer momentum, or a codec's residuals."""
    return loop.traits.has_outer_state or not isinstance(loop.given_exchange.codec, Identity)


def find_share(loop: OptimizerLoop, replicas: Replicas) -> float:
    """Return this worker's weight in averages."""
    weights = loop.training.weights
    return 1 / int(replicas.node.size) if weights is None else float(weights[replicas.node.rank])


def _remembers_parameters(loop: OptimizerLoop) -> bool:
    """Return whether a program may compare the parameters with earlier ones, and so take a load for progress."""
    if loop.traits.equal_replicas:
        return False
    overlaps = bool(getattr(loop.program, "keywords", {}).get("overlap")) or loop.traits.saves_messages
    return overlaps or has_memory(loop) or not loop.traits.steps_locally


class LoadAdoption:
    """Restarts the programs after loads, and when more parameters are trained.

    Args:
        number: One that is equal on all processes, and that no other loop has.
    """

    def __init__(
        self,
        script: WatchedScript,
        model: ReplicatedModel,
        loops: Sequence[OptimizerLoop],
        buffers: BufferSync,
        number: int,
    ) -> None:
        self._script = script
        self._model = model
        self._loops = loops
        self._buffers = buffers
        self._number = number
        self._is_before_training = True
        self.untrained: set[Slot] = set()
        """The untrained parameters that were loaded before the training."""
        script.loads.on_untrained = self._note_untrained

    def find_changed(self, loop: OptimizerLoop) -> list[str] | None:
        """See `Loads.find_changed`."""
        return self._script.loads.find_changed(self._loops.index(loop))

    def reset(self, loop: OptimizerLoop, changed: Iterable[str] | None = None) -> None:
        """See `Loads.reset`."""
        self._script.accept_weights(self._loops.index(loop), changed)

    def watch_start(self) -> None:
        """Count writes before the first step as loads if the program would take them for progress."""
        for number, loop in enumerate(self._loops):
            if not loop.steps and loop.traits.resumable_in_loop and _remembers_parameters(loop):
                self._script.loads.watch_all(number)
            self.protect_writes(loop)

    def protect_writes(self, loop: OptimizerLoop) -> None:
        """Count writes before the next step as loads if the program would shorten them; all processes call this."""
        shortens = (
            loop.training.factors.stretch != 1 or loop.training.factors.adapts_rate
        )  # which is equal on all processes
        if shortens and self.find_changed(loop) is None:
            self._script.loads.watch_all(self._loops.index(loop))

    def begin_training(self) -> None:
        """Start from the weights that any worker has loaded since the loop began; all must call this."""
        self._unify_untrained()
        if self._loops[0].traits.saves_messages:
            self._buffers.count_buffers()
        for loop in self._loops:
            if loop.traits.equal_replicas and loop.layout.buffers:  # the workers may have loaded different ones
                self._model.replicas.broadcast([loop.old_statistics])
            self.adopt(loop)

    def begin_step(self, loop: OptimizerLoop) -> None:
        """Adopt the loads since the last step, and parameters that have become trainable."""
        if _remembers_parameters(loop) and self._have_all_loaded(loop):
            self.adopt(loop)
        if self._script.loads.has_any(self._loops.index(loop)):
            self.reset(loop)
        if loop.has_new_parameters():
            self.reset(loop)
            self._warn_of_restart(loop, f"more parameters are trained from step {loop.steps + 1} on")
            self.restart(loop)

    def _unify_untrained(self) -> None:
        """Give all workers rank 0's values of the untrained parameters that any has loaded; all must call this."""
        self._is_before_training = False
        outside = self._model.outside
        slots = outside.find_slots()
        found = outside.everyone.gather_json([name for name, slot in slots.items() if slot in self.untrained])
        loaded = {name: slots[name] for names in found for name in names}
        if loaded:
            outside.unify(loaded)
            for name in loaded.keys() - found[outside.everyone.node.rank]:
                outside.record_load(slots[name], is_before_training=True)

    def _note_untrained(self, module: nn.Module, key: str) -> None:
        slot = Slot(module, key)
        self._model.outside.record_load(slot, self._is_before_training)
        self._buffers.forget(slot)
        if self._is_before_training and not slot.is_buffer:
            self.untrained.add(slot)
        if self._is_before_training and is_statistic(key, slot.tensor) and self._loops[0].traits.equal_replicas:
            for loop in self._loops:  # the first step's change is measured from the loaded ones, as in the saved run
                loop.copy_from_model(statistics=True)

    def list_absent(self, event: str, loop: OptimizerLoop) -> list[int]:
        """Return the ranks that have gone on without an event, which has this name only once in a loop."""
        what = f"{event} ({self._number}, {self._loops.index(loop)})"
        return [rank for rank, each in self._model.everyone.node.compare_with_peers(what, 0).items() if each is None]

    def _have_all_loaded(self, loop: OptimizerLoop) -> bool:
        """Return whether all workers have loaded weights since the last step; only those that have communicate."""
        changed = self.find_changed(loop)
        if changed is None:
            return False
        missing = self.list_absent(f"`load_state_dict` before step {loop.steps + 1}", loop)
        if missing and changed:
            raise QuorateError(
                f"rank {self._model.everyone.node.rank} has loaded `{changed[0]}` after step {loop.steps},"
                f" but rank {missing[0]} has not",
                "load on all processes, or call `loop.synchronize()` on all after rank 0 has loaded",
            )
        return not missing

    def adopt(self, loop: OptimizerLoop, warns: bool = True) -> None:
        """Continue from the weights that were loaded since the last step, if any; all processes must call this."""
        found = self._model.everyone.gather_json(self.find_changed(loop))
        self.reset(loop)
        names = {name for each in found for name in each or ()}
        may_differ = not loop.traits.equal_replicas and None not in found
        if not names or (may_differ and not _remembers_parameters(loop)):
            return
        replicas = self._model.replicas
        different = replicas.find_different([get_local(each) for name, each in loop.trained.items() if name in names])
        replicas.overwrite(different)
        if different and warns:
            self._tell_of_different_loads(loop, are_own_models=may_differ and all(found))
        if _remembers_parameters(loop):
            if warns:
                self._warn_of_restart(loop, f"weights were loaded after step {loop.steps}")
            self.restart(loop)

    def _tell_of_different_loads(self, loop: OptimizerLoop, are_own_models: bool) -> None:
        """Stop, unless each worker has loaded a model for local steps, whose gradients come from different weights."""
        problem = f"the workers have loaded different weights before step {loop.steps + 1}"
        if not are_own_models:
            self._script.findings.require_accepted(
                "different weights",
                f"{problem}, and computed its gradient with them",
                "load the same weights on all processes, or before the `with`",
            )
        elif self._model.everyone.node.rank == 0:
            print_event(f"{problem}; all continue from those of rank 0")

    def _warn_of_restart(self, loop: OptimizerLoop, cause: str) -> None:
        loses_nothing = loop.traits.steps_locally and loop.traits.saves_messages  # its codec has no state
        if loop.steps and has_memory(loop) and not loses_nothing:
            warn(
                self._model.everyone,
                Expense(
                    f"{cause}, so the workers have averaged their models,"
                    " and outer momentum and the residuals of the codec start from zero"
                ),
            )

    def restart(self, loop: OptimizerLoop) -> None:
        """Start the program again from the workers' average, with any parameters that have become trainable."""
        replicas: Replicas = self._model.replicas
        replicas.average(replicas.find_different(loop.list_tensors()), find_share(self._loops[0], replicas))
        replicas.broadcast(
            [get_local(each) for name, each in loop.find_parameters().items() if name not in loop.trained]
        )
        step = loop.node.state.step
        if loop.traits.chooses_strategy:
            step = 0  # it measures the machines again
        loop.start(ProgramState(step), tuple(loop.trained))
