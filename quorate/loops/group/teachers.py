"""Averages a script's moving averages of the weights, such as a momentum teacher, at the end of its loop.

With local steps, each one follows its own worker's model. The update is linear, so their mean is the moving average of
the workers' mean model. But if the workers were built with different weights, only rank 0's average has begun at the
run's initial model, so that one counts.
"""

from __future__ import annotations

from torch import nn

from quorate.loops.node.replicas import Replicas
from quorate.loops.script.averages import AverageWatch
from quorate.loops.script.checksums import compute_checksum
from quorate.loops.script.frames import list_script_variables
from quorate.loops.script.sharding import get_local


class Teachers:
    """The moving averages outside the model. Those within it get the values of rank 0, as all untrained parameters."""

    def __init__(self, model: nn.Module) -> None:
        self._watch = AverageWatch(model)
        self._initial = compute_checksum([get_local(each) for each in model.parameters()])

    def end_step(self) -> None:
        """Look for moving averages."""
        self._watch.end_step(list_script_variables)

    def average(self, replicas: Replicas, weight: float) -> None:
        """Average those that all workers have; all must call this.

        A slow worker may have made too few steps to notice one, so it is enough that any worker has.
        """
        found = self._watch.list_averages(list_script_variables()) if self._watch.has_averages else []
        names = sorted({name for each in replicas.gather_json([each.name for each in found]) for name in each})
        if not names:
            return
        have_one_start = len(set(replicas.gather_json(self._initial))) == 1
        copies = {each.name: each for each in self._watch.list_copies(list_script_variables())}
        for name in names:
            tensors = self._watch.list_outside(copies[name]) if name in copies else []
            types = replicas.gather_json([[str(each.dtype), list(each.shape)] for each in tensors])
            if all(each == types[0] for each in types):  # a script may keep its average on rank 0 alone
                different = replicas.find_different(tensors)
                replicas.average([each for each in different if have_one_start and each.is_floating_point()], weight)
                replicas.overwrite([each for each in different if not (have_one_start and each.is_floating_point())])
