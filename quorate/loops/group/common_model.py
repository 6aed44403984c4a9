"""The common model of a process group: its last average, and a new one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

from torch import Tensor

from quorate.core.log import print_event
from quorate.exchange.codecs.identity import Identity
from quorate.loops.group.loads import LoadAdoption
from quorate.loops.group.loop_checkpoints import LoopCheckpoints
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.script.sharding import get_local, reshard
from quorate.loops.step.watched import WatchedScript

_AVERAGES_SHARE = 0.03  # of the run's steps that the averages after its passes may cost


class GroupModel:
    """See `CommonModel`."""

    def __init__(
        self,
        script: WatchedScript,
        model: ReplicatedModel,
        loops: Sequence[OptimizerLoop],
        loads: LoadAdoption,
        checkpoints: LoopCheckpoints,
    ) -> None:
        self._script = script
        self._model = model
        self._loops = loops
        self._loads = loads
        self._checkpoints = checkpoints
        self._traits = loops[0].traits
        self._averaged_at = 0  # the step of the last average of all
        self._has_told_of_lag = False
        self.has_shown_mean = False
        """Whether the script has seen the workers' mean since the last step."""

    def get_trained(self, optimizer: int) -> Mapping[str, Tensor]:
        """Return the parameters that are trainable, or have been."""
        return self._loops[optimizer].trained

    def has_own_model(self) -> bool:
        """Return whether the parameters of any optimizer may differ from the other workers'."""
        return any(each.has_own_model() for each in self._loops)

    def show_common(self) -> AbstractContextManager[None]:
        """Load the programs' last average; a checkpoint then holds only what all processes have in common."""
        return self._show(self._loops)

    @property
    def spares_link(self) -> bool:
        """Whether there is a common model, and an exact average would send more than the programs' own exchanges."""
        compresses = self._traits.saves_messages or not isinstance(self._loops[0].given_exchange.codec, Identity)
        return compresses and any(each.find_common_model() is not None for each in self._loops)

    @contextmanager
    def show_on_all(self) -> Iterator[None]:
        """Load the programs' last average, and give all processes one value of everything else; all must enter this."""
        reshard(self._model.module)
        if not self._has_told_of_lag and self.has_own_model():
            self._has_told_of_lag = True
            lag = self.count_lag()
            if self._model.everyone.node.rank == 0:
                print_event(
                    "evaluations and checkpoints have the workers' last common model, so that they need not wait for"
                    f" the link; it is now up to {lag} step{'s' * (lag != 1)} old"
                )
        loops = [each for each in self._loops if not each.is_averaged and each.find_common_model() is not None]
        values = [pair for each in loops for pair in self._find_common_values(each)]
        others = [each for each in self._loops if each.find_common_model() is None]
        with ExitStack() as stack:
            stack.enter_context(self._script.shown.show_values(values))
            if others:  # an optimizer whose program keeps none; only tensors that differ are sent
                stack.enter_context(self._model.show_average(self.weight))
            else:
                stack.enter_context(self._model.outside.show_unified(self._script.shown.undo))
            yield

    def show_between_passes(self, is_together: bool) -> AbstractContextManager[None]:
        """Show the last common model, unless all have the same one."""
        loops = [each for each in self._loops if each.find_common_model() is not None]
        return self._show([each for each in loops if not each.is_averaged]) if loops else nullcontext()

    @contextmanager
    def _show(self, loops: Sequence[OptimizerLoop]) -> Iterator[None]:
        reshard(self._model.module)
        values = [pair for each in loops for pair in self._find_common_values(each)]
        with self._script.shown.show_values(values), self._checkpoints.save_common():
            yield

    def _find_common_values(self, loop: OptimizerLoop) -> list[tuple[Tensor, Tensor]]:
        """Return the tensors that may differ between workers, each with its last common values, if any exist."""
        values = loop.find_common_model()
        if values is not None:
            loaded = self._loads.find_changed(loop) or ()  # which are the next common values
            tensors = loop.trained | loop.find_statistics()
            return [(get_local(each), values[name]) for name, each in tensors.items() if name not in loaded]
        return []

    def expect_common_model(self) -> None:
        """Refuse a script that asks for a common model of a program that has none now."""
        for loop in self._loops:
            if loop.find_common_model() is None and loop.has_own_model():
                self._script.uses.note_missing_average()  # for a warning, if no step follows
                self._script.findings.defer(
                    "own model",
                    f"after step {loop.steps}, `{loop.name or 'this program'}` had no common model, so `loop.common()`"
                    " has shown this worker's own",
                    "use `loop.averaged()` on all processes, which gives their average",
                )

    def count_lag(self) -> int:
        """Return a stream's cycle, or else the steps since the last synchronisation."""
        return max(
            max(each.training.stream.cycle, each.record.begun - each.record.last_synchronised) for each in self._loops
        )

    @property
    def weight(self) -> float | None:
        """This worker's weight in averages; None for equal weights."""
        if any(each.record.is_apart for each in self._loops):  # an average of separate trainings may be poor
            return float(self._model.replicas.node.rank == 0)
        if followers := self._loops[0].training.laggards.followers:  # whose models are older
            node = self._model.everyone.node
            return (node.rank not in followers) / int(node.size - len(followers))
        weights = self._loops[0].training.weights
        return None if weights is None else weights[self._model.replicas.node.rank]

    def is_average_due(self) -> bool:
        """Return whether to average after a pass; processes that have passed the same steps agree on that."""
        if self._traits.equal_replicas or all(each.is_averaged for each in self._loops):
            return False
        if any(each.find_common_model() is None and self._may_differ(each) for each in self._loops):
            return True
        costs = [each.training.stream.average_cost for each in self._loops if each.training.average is not None]
        steps = self._loops[0].record.begun - self._averaged_at
        return any(costs) and sum(costs) <= _AVERAGES_SHARE * steps

    def _may_differ(self, loop: OptimizerLoop) -> bool:
        return not (self._traits.resumable_in_loop and loop.record.has_synchronised)

    def give_all_one_model(self, is_last: bool) -> None:
        """Average the models, and let the programs continue from that."""
        self.average(is_last)
        self._averaged_at = self._loops[0].record.begun
        for loop in self._loops:
            loop.copy_from_model(statistics=True)
            self._loads.protect_writes(loop)
        if not is_last:
            self._script.uses.require_common(may_resume=self._traits.resumable_in_loop)

    def average_statistics(self) -> None:
        """Average the running statistics, which micro-batches after the last step have changed on each worker."""
        replicas = self._model.replicas
        statistics = [get_local(each) for loop in self._loops for each in loop.find_statistics().values()]
        replicas.average(replicas.find_different(statistics), 1 / replicas.node.size)

    def average(self, is_last: bool) -> None:
        """Give all workers the same model. The last one is not compressed if the script has validated or saved it."""
        is_shown = self._script.shown.is_active
        for number, loop in enumerate(self._loops):
            if not is_shown:
                self._script.check_writes(number, is_last=True)
            self._loads.adopt(loop, warns=False)
            is_mean = loop.training.average is not None and loop.training.average.is_mean
            is_exact = is_last and self.has_shown_mean and is_mean
            if not is_shown and not is_exact:
                self._average_by_program(number)
        self._model.average(self.weight)
        self._model.outside.unify()
        if not is_shown:
            for loop in self._loops:
                loop.is_averaged = True

    def _average_by_program(self, number: int) -> None:
        """Average with the program's codec, except for parameters whose values the script sets, such as fixed rows."""
        loop = self._loops[number]
        exact: dict[Tensor, Tensor] = {}
        if loop.training.average is not None and loop.training.average.is_mean:
            for names in self._model.everyone.gather_json(sorted(self._script.writes[number].written)):
                new = [loop.trained[name] for name in names if loop.trained[name] not in exact]
                exact |= {each: get_local(each).to("cpu", copy=True) for each in new}
        loop.average_by_program()
        for parameter, own in exact.items():
            get_local(parameter).copy_(own)
