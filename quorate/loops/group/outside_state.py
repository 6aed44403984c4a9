"""The rule for state that changes outside the optimizer: all workers get the value of rank 0, as with DDP.

Only trained parameters and running statistics are averaged. The mean of two codebooks, queues or counters means
nothing. The workers get rank 0's

- buffers whenever the program synchronises (`BufferSync`),
- buffers and untrained parameters whenever the model is averaged (`OutsideState.unify`),
- weights that were loaded within the loop at the next step (`quorate.loops.group.loads`).

In between, each worker has its own values, and checkpoints hold those that have changed. Equal tensors are never sent.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.torch_internals import DDP_IGNORED, count_writes, get_buffer_table, get_storage_id
from quorate.loops.findings import Findings
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.node.replicas import Replicas
from quorate.loops.script.checksums import compute_checksums
from quorate.loops.script.hooks import Hook
from quorate.loops.script.pieces import describe_type
from quorate.loops.script.sharding import get_local, is_sharded
from quorate.loops.script.slots import STATISTICS, Slot, is_statistic

OPEN_LOOPS: list[OptimizerLoop] = []
"""The loops of all contexts that this process is in; several contexts may train parts of one model."""

_SMALL = 1 << 16  # entries of buffers that are cheap to read or to save, whether they have changed or not
_FIRST_AUDITS = 2  # synchronisations at the start at which all buffers are read
_AUDIT_PERIOD = 32  # synchronisations after which they are read again

Fingerprint = list[Any]
"""The type and the checksum of a tensor, as JSON values; both are None for a buffer that is None."""


def _take_fingerprints(slots: Mapping[str, Slot]) -> dict[str, Fingerprint]:
    """Return the fingerprints of the slots' local tensors, with at most one host read."""
    tensors = {name: get_local(slot.tensor) for name, slot in slots.items() if slot.tensor is not None}
    found: dict[str, Fingerprint] = {name: [None, None] for name in slots}
    for name, checksum in zip(tensors, compute_checksums(list(tensors.values())), strict=True):
        found[name] = [describe_type(tensors[name]), checksum]
    return found


class _OwnValue(NamedTuple):
    """A slot's tensor and a copy of its values in host memory, while the model shows those of rank 0."""

    slot: Slot
    tensor: Tensor | None
    values: Tensor | None


class OutsideState:
    """A model's buffers, except running statistics, and the parameters that no loop trains.

    Args:
        everyone: All processes.
        replicas: The processes that hold the same shards.
    """

    def __init__(self, module: nn.Module, everyone: Replicas, replicas: Replicas) -> None:
        self.module = module
        self.everyone = everyone
        self.with_local_buffers: set[nn.Module] = set()
        """The modules whose buffers the script does not want to be broadcast."""
        self._replicas = replicas
        self._common: dict[Slot, Fingerprint] = {}  # values that all workers started with, or have loaded
        self._loaded: set[Slot] = set()
        self._own: dict[str, _OwnValue] = {}

    def find_slots(self) -> dict[str, Slot]:
        """Return the slots of this state, by name."""
        seen = {id(each) for loop in OPEN_LOOPS for each in loop.trained.values()}
        slots = {}
        for prefix, module in self.module.named_modules():
            keys = [key for key, each in get_buffer_table(module).items() if not is_statistic(key, each)]
            for key, parameter in module.named_parameters(recurse=False):
                if id(parameter) not in seen:
                    seen.add(id(parameter))
                    keys.append(key)
            for key in keys:
                slot = Slot(module, key)
                if slot.tensor is None or slot.tensor.layout == torch.strided:
                    slots[f"{prefix}.{key}".lstrip(".")] = slot
        return slots

    def find_local_buffers(self) -> dict[str, Slot]:
        """Return the buffers that the script has excluded from broadcasts, by the options of DDP."""
        ignored = {
            f"{prefix}.{name}".lstrip(".")
            for prefix, module in self.module.named_modules()
            for name in getattr(module, DDP_IGNORED, ())
        }
        buffers = {name: slot for name, slot in self.find_slots().items() if slot.is_buffer}
        return {
            name: slot for name, slot in buffers.items() if name in ignored or slot.module in self.with_local_buffers
        }

    def find_shared_slots(self) -> dict[str, Slot]:
        """Return the slots on which the workers must agree."""
        local = self.find_local_buffers()
        return {name: slot for name, slot in self.find_slots().items() if name not in local}

    def unify(
        self, slots: Mapping[str, Slot] | None = None, source: int = 0, own: dict[str, _OwnValue] | None = None
    ) -> None:
        """Give all workers the values of one; all must call this.

        Args:
            slots: The slots to compare; None: all shared ones.
            own: Receives this worker's values of those that differ.
        """
        if slots is None:
            slots = self.find_shared_slots()
        prints = _take_fingerprints(slots)
        shards = [name for name, slot in slots.items() if slot.tensor is not None and is_sharded(slot.tensor)]
        whole = {name: each for name, each in prints.items() if name not in shards}
        different = self.send_different(self.everyone, slots, whole, source, own)
        if shards:
            different += self.send_different(self._replicas, slots, {name: prints[name] for name in shards}, 0, own)
        for name, slot in slots.items():
            if slot in self._loaded and name not in different:
                self._common[slot] = prints[name]
            self._loaded.discard(slot)

    def send_different(
        self,
        holders: Replicas,
        slots: Mapping[str, Slot],
        prints: Mapping[str, Fingerprint],
        source: int,
        own: dict[str, _OwnValue] | None = None,
    ) -> list[str]:
        """Broadcast the slots whose fingerprints differ between the holders, and return their names."""
        gathered = holders.gather_json(prints)
        different = []
        targets = []
        for name, (description, checksum) in gathered[source].items():
            found = [each.get(name) for each in gathered]
            if None in found or all(each == [description, checksum] for each in found):
                continue
            slot = slots[name]
            if not slot.is_resizable and any(other != description for other, _ in found):
                continue
            different.append(name)
            if own is not None:
                values = None if slot.tensor is None else get_local(slot.tensor).to("cpu", copy=True)
                own[name] = _OwnValue(slot, slot.tensor, values)
            if description is None:
                setattr(slot.module, slot.key, None)
            else:
                targets.append(slot.make_writable(description, self.everyone.node.device))
        holders.overwrite(targets, source)
        return different

    @contextmanager
    def show_unified(self, undo: Callable[[Tensor, Tensor], None]) -> Iterator[None]:
        """Give all workers the values of rank 0 within this context; `undo` writes old values back into a tensor."""
        before = self._own
        own: dict[str, _OwnValue] = {}
        try:
            self.unify(own=own)
            self._own = own | before
            yield
        finally:
            self._own = before
            for slot, tensor, values in own.values():
                if slot.is_buffer:
                    setattr(slot.module, slot.key, tensor)
                if values is not None:
                    undo(slot.make_writable(describe_type(values), values.device), values)

    def record_common_values(self, without: Collection[Tensor]) -> None:
        """Record the present values as those that a script has again before it resumes, such as a frozen base's."""
        skipped = {id(each) for each in without}
        slots = {name: slot for name, slot in self.find_slots().items() if id(slot.tensor) not in skipped}
        self._common = {slots[name]: each for name, each in _take_fingerprints(slots).items()}

    def record_load(self, slot: Slot, is_before_training: bool) -> None:
        """Count loaded values as common: before the training at once, and later if they prove equal on all workers."""
        if not is_before_training:
            self._loaded.add(slot)
        elif slot in self._common:
            self._common[slot] = _take_fingerprints({"": slot})[""]

    def capture(self) -> dict[str, Tensor]:
        """Return this worker's own values of all that may differ from the common ones, without communication."""
        slots = self.find_slots()
        prints = _take_fingerprints(slots)
        found = {}
        for name, slot in slots.items():
            if slot.tensor is not None and name not in self._own:
                is_small_buffer = slot.is_resizable and slot.tensor.numel() <= _SMALL  # another worker may change it
                if is_small_buffer or prints[name] != self._common.get(slot):
                    found[name] = get_local(slot.tensor)
        return found | {name: each.values for name, each in self._own.items() if each.values is not None}

    def restore(self, values: Mapping[str, Tensor]) -> None:
        """Load a result of `capture`."""
        for name, slot in self.find_slots().items():
            if name in values:
                description = describe_type(values[name])
                if slot.tensor is not None and get_local(slot.tensor).shape == values[name].shape:
                    description = describe_type(get_local(slot.tensor))
                elif not slot.is_resizable:
                    continue
                slot.make_writable(description, self.everyone.node.device).copy_(values[name])
                self._common.pop(slot, None)
                self._loaded.discard(slot)

    def unify_copy(self, copy: nn.Module, weight: float) -> None:
        """Apply the rule to a copy of the model, which may keep the weights that it follows in buffers."""
        endings = tuple(f".{name}" for name, slot in self.find_slots().items() if slot.is_buffer)
        state = OutsideState(copy, self.everyone, self._replicas)
        buffers = {
            name: slot
            for name, slot in state.find_slots().items()
            if f".{name}".endswith(endings) or slot.tensor is None or not _can_average(slot.tensor)
        }
        state.unify(buffers)
        parts = [get_local(each) for each in (*copy.parameters(), *copy.buffers()) if _can_average(each)]
        self._replicas.average(self._replicas.find_different(parts), weight)


def _can_average(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


class BufferSync:
    """Gives all workers the buffers of rank 0 when the program synchronises, and reads few of them to do so.

    A buffer is read if PyTorch has counted a write to it, or if it has changed before. Writes through `.data` are not
    counted, so small buffers in host memory are always read, and all buffers now and then, in an audit.

    Args:
        follows_ddp: Whether changing buffers are also broadcast before the next forward pass, which is when DDP does
            it. The script may have written to them after the step.
    """

    def __init__(self, state: OutsideState, findings: Findings, follows_ddp: bool) -> None:
        self.source = 0
        """The rank whose buffers count."""
        self.is_paused = False
        """Whether buffers are broadcast only by calls of `synchronize`."""
        self.hide_calls: Callable[[], AbstractContextManager[None]] = nullcontext
        """Returns a context whose collective calls don't count as the script's."""
        self._state = state
        self._findings = findings
        self._follows_ddp = follows_ddp
        self._slots = self._find_slots()
        self._seen: dict[Slot, tuple[object, Fingerprint]] = {}
        self._changing: set[Slot] = set()
        self._steps = 0
        self._hook = ExitStack()
        # These are equal on all workers, as they decide on collective calls.
        self._has_buffers = True  # the first forward pass may register some
        self._may_change = bool(self._slots)
        self._is_due_before_forward = False

    def _find_slots(self) -> dict[str, Slot]:
        """Return the shared buffers, without the counters of running statistics."""
        slots = self._state.find_shared_slots().items()
        buffers = {name: slot for name, slot in slots if slot.is_buffer and slot.key != "num_batches_tracked"}
        return {name: slot for name, slot in buffers.items() if _is_whole_buffer(slot)}

    @property
    def are_changing(self) -> bool:
        """Whether this worker's training has changed any buffer."""
        self._read_buffers(audits=False)
        return bool(self._changing)

    def count_buffers(self) -> None:
        """Find out whether any worker has buffers, before a comparison must wait behind a fragment; all call this."""
        self._has_buffers = any(count for (count,) in self._state.everyone.gather_numbers([len(self._find_slots())]))

    def after_step(self, loop: OptimizerLoop, has_synchronised: bool) -> None:
        """Broadcast the buffers if the program has synchronised."""
        if not has_synchronised or not self._has_buffers or self.is_paused or loop.training.laggards.followers:
            return
        # A comparison would wait behind the fragments in transit, so buffers that seem constant get audits only.
        seem_constant = self._steps >= _FIRST_AUDITS and not self._may_change
        if loop.node.is_exchanging and seem_constant and (self._steps + 1) % _AUDIT_PERIOD:
            self._steps += 1
            return
        self.catch_up()
        self.synchronize()
        self.expect_forward()

    def expect_forward(self) -> None:
        """Plan one broadcast before the next forward pass in training; all workers must call this."""
        if self._follows_ddp and self._may_change and self._steps and not self.is_paused:
            self._is_due_before_forward = True
            with suppress(RuntimeError):  # TorchScript has no hooks
                self._hook.enter_context(self._state.module.register_forward_pre_hook(Hook(self._before_forward)))

    def _before_forward(self, module: nn.Module, _: Any) -> None:
        if module.training and torch.is_grad_enabled():  # one process may validate alone
            with self.hide_calls():
                self.catch_up()

    def before_ddp_forward(self, wrapper: nn.parallel.DistributedDataParallel) -> None:
        """Broadcast where a DDP wrapper would in training, which is also between the forward passes of one step."""
        if not self._follows_ddp or not self._may_change or self.is_paused:
            return
        if wrapper.require_forward_param_sync and wrapper.module.training and torch.is_grad_enabled():
            self._is_due_before_forward = True
            self.catch_up()

    def catch_up(self) -> None:
        """Make the planned broadcast. A worker that has not called the model does so before its next collective."""
        if self._is_due_before_forward:
            self._is_due_before_forward = False
            self._hook.close()
            self._compare(audits=self._steps < _FIRST_AUDITS)

    def synchronize(self) -> None:
        """Broadcast the buffers that differ after a step; all workers must call this."""
        self._steps += 1
        self._compare(audits=self._steps <= _FIRST_AUDITS or self._steps % _AUDIT_PERIOD == 0)

    def forget(self, slot: Slot) -> None:
        """Keep a buffer that was loaded from counting as one that changes in each step."""
        self._seen.pop(slot, None)

    def close(self) -> None:
        """Remove the hook."""
        self._hook.close()

    def _compare(self, audits: bool) -> None:
        """Compare one number for all buffers, and broadcast those that differ."""
        everyone = self._state.everyone
        overlooked = self._read_buffers(audits)
        prints = {name: self._seen[slot][1] for name, slot in self._slots.items()}
        own = [zlib.crc32(json.dumps(prints).encode()), len(prints), len(self._changing)]
        digests, counts, changing = zip(*everyone.gather_numbers(own), strict=True)
        self._has_buffers = any(counts)
        self._may_change = any(changing) or (any(counts) and self._steps < _FIRST_AUDITS)
        if len(set(digests)) == 1:
            return
        different = self._state.send_different(everyone, self._slots, prints, self.source)
        for name in different:
            self._changing.add(self._slots[name])
            self._may_change = True
        # With local steps, each worker has its own buffers for many steps anyway.
        if audits and self._follows_ddp and self._steps > _FIRST_AUDITS:
            for names in everyone.gather_json([name for name in different if name in overlooked]):
                for name in names:
                    self._findings.require_accepted(
                        "untracked buffer",
                        f"the buffer `{name}` has begun to change through `.data`, so the workers had different values"
                        f" for up to {_AUDIT_PERIOD} steps",
                        "write to the buffer itself, within `torch.no_grad()`",
                    )

    def _read_buffers(self, audits: bool) -> Collection[str]:
        """Update the fingerprints that may be outdated, and name the changes that only an audit has found."""
        if audits:
            self._slots = self._find_slots()
        suspects = self._find_suspects()
        overlooked = []
        for name, found in _take_fingerprints(self._slots if audits else suspects).items():
            slot = self._slots[name]
            if slot in self._seen and self._seen[slot][1] != found:
                self._changing.add(slot)
                if name not in suspects:
                    overlooked.append(name)
            self._seen[slot] = (_read_stamp(slot.tensor), found)
        return overlooked

    def _find_suspects(self) -> dict[str, Slot]:
        """Return the buffers that are likely to have changed, or are cheap to read."""
        suspects = {}
        room = _SMALL
        for name, slot in self._slots.items():
            tensor = slot.tensor
            if slot in self._changing or slot not in self._seen or self._seen[slot][0] != _read_stamp(tensor):
                suspects[name] = slot
            elif tensor is not None and tensor.is_cpu and tensor.numel() <= room:
                suspects[name] = slot
                room -= tensor.numel()
        return suspects


def _is_whole_buffer(slot: Slot) -> bool:
    """Return whether a slot is neither a shard, nor the unused place of a running statistic."""
    if slot.tensor is None:
        return slot.key not in STATISTICS
    return not is_sharded(slot.tensor)


def _read_stamp(tensor: Tensor | None) -> object:
    """Return a value that changes when a tensor is replaced, or written other than through `.data`."""
    if tensor is None or tensor.is_inference():
        return id(tensor)
    return id(tensor), get_storage_id(tensor), count_writes(tensor)
