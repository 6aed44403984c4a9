"""Runs an iteration of a script without computing its gradients.

The script's own code runs in every iteration, so its counters, sums, conditions and schedules need no analysis. In a
*repeat*, it gets its true index, but the batch and the random numbers of a neighbouring *real* iteration. Its modules
answer from memory, and its backward passes leave the model alone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from quorate.core.global_generators import RandomState
from quorate.loops.script.backward import BackwardPass, handle_backward, list_nodes
from quorate.loops.script.module_outputs import ModuleOutputs
from quorate.loops.script.stand_ins import release_graph
from quorate.loops.script.values import copy_value
from quorate.training.miniature import list_parameters


class Role(NamedTuple):
    """What an iteration does. A *span* has the consecutive iterations that get one batch; one of them is real.

    Args:
        begins_span: Whether it gets a new batch.
        precedes_real: Whether the span's real iteration is yet to come.
        postpones: Whether a real backward pass waits for an iteration without this flag. All workers then compute at
            the same time, although the script's collective calls keep them at the same iteration.
    """

    is_real: bool = True
    begins_span: bool = True
    precedes_real: bool = False
    postpones: bool = False


REPEAT = Role(is_real=False, begins_span=False)


class HeldBatch:
    """The item of a span, and the random state with which the script has first got it."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._held: tuple[Any, RandomState] | None = None

    @property
    def is_held(self) -> bool:
        """Whether there has been an item."""
        return self._held is not None

    def hold(self, item: Any) -> None:
        """Keep a copy, since the script may change its item."""
        self._held = (copy_value(item), RandomState(self._device))

    def repeat(self) -> Any:
        """Set the generators back, and return the item."""
        assert self._held is not None
        item, draws = self._held
        draws.restore()
        return copy_value(item)


class Repeats:
    """The iterations of one loop; see `ModuleOutputs` for the last arguments."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        count_collectives: Callable[[], int],
        log: Callable[[str], None],
    ) -> None:
        self._model = model
        self._optimizers = optimizers
        self.device = next(model.parameters()).device
        self.outputs = ModuleOutputs(self.device, count_collectives, log)
        self.role = Role()
        self.before_backward: Callable[[Sequence[Tensor]], None] = lambda losses: None
        """Called when the script calls `backward()`, also in a repeat."""
        self._postponed: list[BackwardPass] = []
        self._trains_in_training_mode = False

    def start(self, stack: ExitStack) -> None:
        """Intercept the script's calls until `stack` is closed."""
        self.outputs.start(stack)
        stack.enter_context(handle_backward(self._handle_backward))

    def begin(self, role: Role) -> None:
        """Begin an iteration."""
        self.role = role
        self.outputs.begin_iteration(role.is_real, role.precedes_real, role.begins_span)

    def end(self) -> None:
        """End it."""
        if not self.role.postpones:
            self.run_postponed()
        self.role = Role()
        self.outputs.is_open = False

    def run_postponed(self) -> None:
        """Run the backward passes that have waited."""
        while self._postponed:
            self._postponed.pop(0).run()

    def _handle_backward(self, backward: BackwardPass) -> None:
        role = self.role
        if not role.postpones:
            self.run_postponed()
        if role.is_real:
            self._trains_in_training_mode = self._model.training
        elif self._trains_in_training_mode and not self._model.training:  # a validation, as for saliency maps
            backward.run()
            return
        self.before_backward(backward.losses)
        if role.is_real and not role.postpones:
            backward.run()
            return
        nodes = list_nodes(backward.losses)
        leaves = self._list_other_leaves(nodes)
        if not role.is_real:
            backward.run_for(leaves)
            release_graph([] if backward.keeps_graph else nodes)
        elif leaves:
            self.run_postponed()
            backward.run()
        else:
            self._postponed.append(backward)

    def _list_other_leaves(self, nodes: Sequence[Any]) -> list[Tensor]:
        """Return the leaves that are not the loop's parameters. The script may need their gradients at once."""
        own = {each for one in self._optimizers for each in list_parameters(one)}
        leaves = [each.variable for each in nodes if hasattr(each, "variable") and each.variable not in own]
        if leaves:
            own.update(self._model.parameters())
        is_sharded = any(type(each) is not nn.Parameter for each in own)  # FSDP2 computes with whole copies
        return [each for each in leaves if each not in own and not (is_sharded and isinstance(each, nn.Parameter))]
