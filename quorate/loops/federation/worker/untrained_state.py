"""Gives all workers the same moving averages and untrained parameters when their run has ended, as a group does.

A moving average outside the model, such as a momentum teacher, becomes the workers' mean. An untrained parameter that
the script has changed, such as a counter, gets one worker's values. Masks show only sums, so it then becomes the mean.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from quorate.core.warning_kinds import Expense
from quorate.loops.federation.parties import terms
from quorate.loops.federation.parties.sums import ServerSums
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.script.averages import AverageWatch
from quorate.loops.script.checksums import compute_checksum, compute_checksums
from quorate.loops.script.frames import list_script_variables
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work.contents import compute_digest


class UntrainedState:
    """It is made before the worker gets the run's model. All processes of a worker make the same calls."""

    def __init__(self, script: WatchedScript, run: Connection, sums: ServerSums) -> None:
        self._run = run
        self._sums = sums
        self._watch = AverageWatch(script.model)
        trained = {id(each) for each in run.parts.trained.values()}
        self._untrained = {name: each for name, each in script.model.named_parameters() if id(each) not in trained}
        self._checksums = compute_checksums(list(self._untrained.values()))
        self._initial = compute_checksum([run.parts.sample()])
        self._has_first_model = False

    def begin(self) -> None:
        """Note whether this worker's averages have begun at the run's initial model."""
        self._has_first_model = not self._run.step and compute_checksum([self._run.parts.sample()]) == self._initial

    def end_step(self) -> None:
        """Look for moving averages."""
        self._watch.end_step(list_script_variables)

    def unify(self, written: Mapping[str, Tensor]) -> None:
        """Exchange what this worker has found with the others that have found it; nothing is sent otherwise.

        Args:
            written: The trained parameters that have the script's last writes, which become the workers' mean.
        """
        run = self._run
        tensors = self._list_tensors()
        tensors |= {_name_sum(terms.MEAN_AT_END, name, each): each for name, each in written.items()}
        of_processes = run.team.gather(sorted(tensors))
        if not of_processes[0]:
            return
        is_whole = self._sums.average_at_end(tensors, self._has_first_model)
        # A script may keep its average on the first process alone.
        run.team.follow_tensors([tensors[key] for key in of_processes[0] if all(key in each for each in of_processes)])
        if not is_whole:
            run.warn(Expense("too few workers are left for a sum, so each keeps its own moving averages and counters"))

    def _list_tensors(self) -> dict[str, Tensor]:
        """Return the tensors by the names of their sums."""
        found = {}
        if self._watch.has_averages:
            for copy in self._watch.list_averages(list_script_variables()):
                for number, each in enumerate(self._watch.list_outside(copy)):
                    found[_name_sum(terms.MEAN_AT_END, f"{copy.name} {number}", each)] = each.data
        checksums = compute_checksums(list(self._untrained.values()))
        for (name, each), now, before in zip(self._untrained.items(), checksums, self._checksums, strict=True):
            if now != before:
                found[_name_sum(terms.ONE_AT_END, name, each)] = each.data
        return found


def _name_sum(prefix: str, name: str, tensor: Tensor) -> str:
    return f"{prefix}{compute_digest([name, list(tensor.shape)]):08x}"
