"""Notices weights that a script loads within a loop, which a program would otherwise take for a worker's progress."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor, nn

from quorate.core._torch_internals import count_writes, get_storage_id
from quorate.core.errors import QuorateWarning
from quorate.loops.group._outside_state import BufferSync, Slot, is_statistic
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.replicas import compute_checksum
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.script._checksums import compute_checksums
from quorate.loops.script._hooks import LoadHook
from quorate.loops.script._shortened_writes import ShortenedWrites
from quorate.loops.script.sharding import get_local, is_sharded


@dataclass
class _Record:
    """The loads into one optimizer's parameters since its last step.

    Args:
        checksums: Those of the parameters before the first load, by name; None for one that is known to have changed.
        has_changed_values: Whether any load has changed a value, even if a later one has undone that.
    """

    checksums: dict[str, int | None] = field(default_factory=dict)
    has_changed_values: bool = False


class Loads:
    """Records the calls of `load_state_dict` on a model and its submodules, without communication."""

    def __init__(self, model: ReplicatedModel, loops: Sequence[OptimizerLoop], buffers: BufferSync) -> None:
        self._is_before_training = True
        self.untrained: set[Slot] = set()
        """The untrained parameters that were loaded before the training."""
        self._model = model
        self._loops = loops
        self._buffers = buffers
        self._records: dict[OptimizerLoop, _Record] = {}
        self._loading: dict[nn.Module, list[Slot]] = {}
        self._when_saved: dict[int, tuple[int, int]] = {}
        self._writes: dict[OptimizerLoop, dict[str, int]] = {}  # as counted at the end of the last step
        self._has_warned = False
        self._shortened = {loop: _watch_writes(loop) for loop in loops}
        for loop in loops:
            loop._before_update = partial(self.warn_of_shortened_writes, loop)
            loop.after_step.append(partial(self._count_writes, loop))
        self._hooks = ExitStack()
        before_saving = LoadHook(self._before_saving)
        before_loading = LoadHook(self._before_loading)
        after_loading = LoadHook(self._after_loading)
        for module in model.module.modules():
            if len(module._parameters) or len(module._buffers):
                # TorchScript modules hide these methods, but call the hooks.
                self._hooks.enter_context(nn.Module.register_state_dict_pre_hook(module, before_saving))
                self._hooks.enter_context(
                    nn.Module._register_load_state_dict_pre_hook(module, before_loading, with_module=True)
                )
                self._hooks.enter_context(nn.Module.register_load_state_dict_post_hook(module, after_loading))

    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()

    def begin_training(self) -> None:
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

    def watch_all(self, loop: OptimizerLoop) -> None:
        """Count any change of a loop's parameters until its next step as a load, however it is made."""
        checksums = compute_checksums([get_local(each) for each in loop.trained.values()])
        self._records[loop] = _Record(dict(zip(loop.trained, checksums, strict=True)))

    def reset(self, loop: OptimizerLoop, changed: Iterable[str] | None = None) -> None:
        """Forget the loads into a loop's parameters, or replace them by a saved result of `find_changed`."""
        self._records.pop(loop, None)
        self._writes.pop(loop, None)
        self._shortened[loop].forget()
        if changed is not None:
            self._records[loop] = _Record(dict.fromkeys(changed))

    def begin_step(self, loop: OptimizerLoop) -> None:
        """Forget the loads before this step, which have been dealt with."""
        if loop in self._records:
            self.reset(loop)
        self._writes.pop(loop, None)

    def find_changed(self, loop: OptimizerLoop) -> list[str] | None:
        """Return the names of the trained parameters that loads have changed.

        Returns:
            None if nothing was loaded, or if other weights were swapped in and out again, as for a validation.
        """
        record = self._records.get(loop)
        if record is None:
            return None
        now = compute_checksums([self._model.get_own_value(loop.trained[name]) for name in record.checksums])
        changed = [name for name, each in zip(record.checksums, now, strict=True) if each != record.checksums[name]]
        if record.has_changed_values and not changed:
            return None
        return changed

    def _count_writes(self, loop: OptimizerLoop, _: bool) -> None:
        self._shortened[loop].remember()
        if loop.traits.has_outer_state:
            self._writes[loop] = {name: count_writes(each) for name, each in loop.trained.items()}

    def warn_of_shortened_writes(self, loop: OptimizerLoop, is_last: bool = False) -> None:
        """Warn once of writes that a lookahead shortens; called before an update, or before the `is_last` average."""
        if loop in self._records:
            self._shortened[loop].forget()
        self._shortened[loop].compare(loop.steps if is_last else loop.steps - 1, is_last)

    def warn_of_other_writes(self, loop: OptimizerLoop) -> None:
        """Warn once if the script has written to a parameter since the last step, other than by a load."""
        if self._has_warned or loop in self._records:
            return
        for name, writes in self._writes.get(loop, {}).items():
            if count_writes(loop.trained[name]) != writes:
                self._has_warned = True
                warnings.warn(
                    f"`{name}` was changed outside the optimizer after step {loop.steps}, which the outer optimizer"
                    " takes for progress and extrapolates; to continue from other weights, use `load_state_dict`",
                    QuorateWarning,
                    stacklevel=2,
                )
                return

    def _count_steps(self) -> int:
        return sum(loop.steps for loop in self._loops)

    def _before_saving(self, module: nn.Module, *_: Any) -> None:
        for parameter in module.parameters(recurse=False):
            self._when_saved[id(parameter)] = (self._count_steps(), count_writes(parameter))

    def _was_loaded_in_place(self, parameter: Tensor, value: Any) -> bool:
        """Return whether a value was written into the model's own `state_dict()`, as distributed checkpoints do."""
        steps, writes = self._when_saved.get(id(parameter), (-1, 0))
        if steps != self._count_steps() or not isinstance(value, Tensor):
            return False
        is_alias = get_storage_id(get_local(value)) == get_storage_id(get_local(parameter))
        return is_alias and (writes != count_writes(parameter) or is_sharded(parameter))  # a shard counts no writes

    def _find_owners(self, tensor: Tensor | None) -> list[tuple[OptimizerLoop, str]]:
        """Return the loop that trains a tensor, with its name there, if there is one."""
        return [(loop, name) for loop in self._loops for name, each in loop.trained.items() if each is tensor]

    def _before_loading(self, module: nn.Module, values: Mapping[str, Any], prefix: str, *_: Any) -> None:
        """Record the checksums of a module's trained parameters that are about to be replaced."""
        self._loading[module] = []
        for key, tensor in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
            if prefix + key not in values:
                continue
            self._loading[module].append(Slot(module, key))
            self._model.expect_load(tensor)
            for loop, name in self._find_owners(tensor):
                checksums = self._records.setdefault(loop, _Record()).checksums
                if name in checksums:
                    continue
                checksums[name] = None
                if not self._was_loaded_in_place(tensor, values[prefix + key]):
                    checksums[name] = compute_checksum([self._model.get_own_value(tensor)])

    def _after_loading(self, module: nn.Module, _: Any) -> None:
        """Record what has been loaded into a module."""
        for slot in self._loading.pop(module, ()):
            owners = self._find_owners(slot.tensor)
            for loop, name in owners:
                record = self._records[loop]
                if not record.has_changed_values:
                    checksum = compute_checksum([get_local(loop.trained[name])])
                    record.has_changed_values = checksum != record.checksums[name]
            if not owners:
                self._model.outside.record_load(slot, self._is_before_training)
                self._buffers.forget(slot)
                if self._is_before_training and not slot.is_buffer:
                    self.untrained.add(slot)
                if self._is_before_training and is_statistic(slot.key, slot.tensor):
                    self._remember_statistics()

    def _remember_statistics(self) -> None:
        """Measure the first step's change of the running statistics from the loaded ones, as the saved run did."""
        for loop in self._loops:
            if loop.traits.equal_replicas:
                loop.copy_from_model(statistics=True)


def _watch_writes(loop: OptimizerLoop) -> ShortenedWrites:
    return ShortenedWrites(lambda: loop.trained, lambda: loop.training.stretch)
