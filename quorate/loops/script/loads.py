"""Notices weights that a script loads within a loop, which would otherwise be taken for a worker's progress."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn

from quorate.core.torch_internals import count_writes, get_buffer_table, get_parameter_table, get_storage_id
from quorate.loops.script.checksums import compute_checksum, compute_checksums
from quorate.loops.script.hooks import LoadHook
from quorate.loops.script.sharding import get_local, is_sharded
from quorate.loops.script.shown_model import ShownModel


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
    """Records the calls of `load_state_dict` on a model and its submodules, without communication.

    Args:
        optimizers: The number of optimizers.
        get_trained: Returns the parameters of one, by name.
    """

    def __init__(self, shown: ShownModel, optimizers: int, get_trained: Callable[[int], Mapping[str, Tensor]]) -> None:
        self._shown = shown
        self._optimizers = range(optimizers)
        self._get_trained = get_trained
        self.on_untrained: Callable[[nn.Module, str], None] = lambda module, key: None
        """Called after the load of a buffer, or of a parameter that is not trained."""
        self._records: dict[int, _Record] = {}
        self._loading: dict[nn.Module, list[str]] = {}
        self._writes_when_saved: dict[int, int] = {}  # since the last step

    def watch(self, model: nn.Module, stack: ExitStack) -> None:
        """Register the hooks; closing `stack` removes them."""
        before_saving = LoadHook(self._before_saving)
        before_loading = LoadHook(self._before_loading)
        after_loading = LoadHook(self._after_loading)
        enter = stack.enter_context
        for module in model.modules():
            if len(get_parameter_table(module)) or len(get_buffer_table(module)):
                # TorchScript modules hide these methods, but call the hooks.
                enter(nn.Module.register_state_dict_pre_hook(module, before_saving))
                enter(nn.Module.register_load_state_dict_pre_hook(module, before_loading))
                enter(nn.Module.register_load_state_dict_post_hook(module, after_loading))

    def has_any(self, optimizer: int) -> bool:
        """Return whether an optimizer's parameters may have been loaded since `reset`."""
        return optimizer in self._records

    def watch_all(self, optimizer: int) -> None:
        """Count any change of an optimizer's parameters until its next step as a load, however it is made."""
        trained = self._get_trained(optimizer)
        checksums = compute_checksums([get_local(each) for each in trained.values()])
        self._records[optimizer] = _Record(dict(zip(trained, checksums, strict=True)))

    def reset(self, optimizer: int, changed: Iterable[str] | None = None) -> None:
        """Forget the loads into an optimizer's parameters, or replace them by a saved result of `find_changed`."""
        self._records.pop(optimizer, None)
        if changed is not None:
            self._records[optimizer] = _Record(dict.fromkeys(changed))

    def note_step(self) -> None:
        """Note that an optimizer writes to the tensors of all earlier results of `state_dict()`."""
        self._writes_when_saved.clear()

    def find_changed(self, optimizer: int) -> list[str] | None:
        """Return the names of the trained parameters that loads have changed.

        Returns:
            None if nothing was loaded, or if other weights were swapped in and out again, as for a validation.
        """
        record = self._records.get(optimizer)
        if record is None:
            return None
        trained = self._get_trained(optimizer)
        now = compute_checksums([self._shown.get_own_value(trained[name]) for name in record.checksums])
        changed = [name for name, each in zip(record.checksums, now, strict=True) if each != record.checksums[name]]
        if record.has_changed_values and not changed:
            return None
        return changed

    def _before_saving(self, module: nn.Module, *_: Any) -> None:
        for parameter in module.parameters(recurse=False):
            self._writes_when_saved[id(parameter)] = count_writes(parameter)

    def _was_loaded_in_place(self, parameter: Tensor, value: Any) -> bool:
        """Return whether a value was written into the model's own `state_dict()`, as distributed checkpoints do."""
        if value is parameter:  # a full state dict is written directly into the shards
            return True
        writes = self._writes_when_saved.get(id(parameter))
        if writes is None or not isinstance(value, Tensor):
            return False
        is_alias = get_storage_id(get_local(value)) == get_storage_id(get_local(parameter))
        return is_alias and (writes != count_writes(parameter) or is_sharded(parameter))  # a shard counts no writes

    def _find_owners(self, tensor: Tensor | None) -> list[tuple[int, str]]:
        """Return the optimizer that trains a tensor, with its name there, if there is one."""
        return [
            (optimizer, name)
            for optimizer in self._optimizers
            for name, each in self._get_trained(optimizer).items()
            if each is tensor
        ]

    def _before_loading(self, module: nn.Module, values: Mapping[str, Any], prefix: str, *_: Any) -> None:
        """Record the checksums of a module's trained parameters that are about to be replaced."""
        self._loading[module] = []
        for key, tensor in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
            if prefix + key not in values:
                continue
            self._loading[module].append(key)
            self._shown.expect_load(tensor)
            for optimizer, name in self._find_owners(tensor):
                checksums = self._records.setdefault(optimizer, _Record()).checksums
                if name in checksums:
                    continue
                checksums[name] = None
                if not self._was_loaded_in_place(tensor, values[prefix + key]):
                    checksums[name] = compute_checksum([self._shown.get_own_value(tensor)])

    def _after_loading(self, module: nn.Module, _: Any) -> None:
        """Record what has been loaded into a module."""
        for key in self._loading.pop(module, ()):
            tensor = getattr(module, key)
            owners = self._find_owners(tensor)
            for optimizer, name in owners:
                record = self._records[optimizer]
                if not record.has_changed_values:
                    record.has_changed_values = compute_checksum([get_local(tensor)]) != record.checksums[name]
            if not owners:
                self.on_untrained(module, key)
