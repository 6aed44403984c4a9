"""Watches a script from a drawn batch to its `backward()`, and computes the clipped sum in place of that call."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from math import ceil, isfinite
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import AnyBatchNorm, leave_function_mode
from quorate.loops.privacy.batches import LOADER, Batch, Collator, draw_secretly, keep_variables
from quorate.loops.privacy.gradients.attributes import Attributes
from quorate.loops.privacy.gradients.checks import CHANGING, Sentinel, compare_with_parts, require_mean
from quorate.loops.privacy.gradients.clipping import Clipper
from quorate.loops.privacy.gradients.layers import widen
from quorate.loops.privacy.gradients.recording import Recorded, Recording
from quorate.loops.privacy.gradients.trace import Trace
from quorate.loops.script.backward import list_nodes, watch_backward
from quorate.loops.script.module_outputs import enclose_calls, pass_calls
from quorate.training.call_mode import CallMode

_COMPARED = 16  # people at a time; among more, rounding could hide what one row does to the others
_ROUNDING = 1e-3
_BACKWARD = (Tensor.backward, torch.autograd.backward)


class _NoGradient(torch.autograd.Function):
    """A loss that gives each parameter a gradient of zeros, which the exchange replaces."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, *parameters: Tensor) -> Tensor:
        ctx.parameters = parameters
        return loss.clone()

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor | None, ...]:
        return None, *map(torch.zeros_like, ctx.parameters)


class _Watch(CallMode):
    def __init__(self, call: Callable[..., Any]) -> None:
        super().__init__()
        self._call = call

    def call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        return self._call(function, args, named)


def _require_no_batch_norm(trace: Trace) -> None:
    for called in trace.attributes:
        for name, module in called.named_modules():
            if isinstance(module, AnyBatchNorm) and (module.training or module.running_mean is None):
                raise QuorateError(
                    f"`privacy` needs the gradient of each row by itself, but `{name}`, a {type(module).__name__},"
                    " normalises it by the other rows",
                    "replace it by `torch.nn.GroupNorm` or `torch.nn.LayerNorm`, or keep it in evaluation mode",
                )


class ClippedSum:
    """Serves the steps of one loop, until `stack` is closed.

    Args:
        may_change: Whether the script has declared that no change of its loss depends on the rows.
    """

    def __init__(self, trained: Sequence[Tensor], max_norm: float, may_change: bool, stack: ExitStack) -> None:
        self._trained = trained
        self._max_norm = max_norm
        self._may_change = may_change
        self._attributes: dict[nn.Module, Attributes] = {}
        self._recording: Recording | None = None
        self._pending: dict[int, Batch] = {}  # that the script has got, and not used yet
        self._drawn = 0
        self._trace: Trace | None = None
        self._clipper: Clipper | None = None
        self._sentinel: Sentinel | None = None
        self._kind = ""  # see `compare_with_parts`
        self._is_plain_mean = True
        self._totals: list[Tensor] = []
        self._counted: list[Any] = []  # the people of each batch of the step
        self._is_own_pass = False
        self.most_batches: int | None = None
        """The batches of a step that count; further ones are left out."""
        self.on_batch: Callable[[int], None] = lambda number: None
        """Gets the number of each batch, counted from 1, whose loss has come."""
        self.copies = 1
        """How often a person's only row is in their batch."""
        self.used = 0
        """The batches whose loss has come, in all steps."""
        stack.callback(self._drop_batches)
        self._mode = stack.enter_context(_Watch(self._call))
        stack.enter_context(enclose_calls(self._call_module))
        stack.enter_context(watch_backward(self._watch_pass))

    @property
    def batches(self) -> int:
        """Those that are in the present sum."""
        return len(self._counted)

    @property
    def scale(self) -> float:
        """The factor that the noisy sum needs; see `class_weights`."""
        return 1.0 if self._clipper is None else self._clipper.largest

    @property
    def has_dropped(self) -> bool:
        """Whether a person's gradient was not finite, and has counted as zero."""
        return self._clipper is not None and self._clipper.has_dropped

    def begin(self, batch: Batch) -> int:
        """Watch the script's work on a batch, and return its number."""
        if self._recording is None:
            if self._may_change:
                self._attributes = {}
            self._recording = Recording(self._attributes, self._trained[0].device, self._trace is None)
        self._drawn += 1
        self._pending[self._drawn] = batch
        self._recording.add_batch(self._drawn, batch.shown)
        self._recording.start()
        return self._drawn

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Take no call within this context for one of the script."""
        with leave_function_mode(self._mode), ExitStack() as stack:
            if self._recording is not None:
                stack.enter_context(self._recording.pause())
            yield

    def clear(self) -> None:
        """Give up the present sum, and the batches that the script has not used."""
        self._drop_batches()
        self._counted = []

    def _drop_batches(self) -> None:
        self._pending.clear()
        if self._recording is not None:
            self._recording.stop()
            self._recording = None

    def _call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        recording = self._recording
        if recording is None or not recording.is_active:
            return function(*args, **named)
        if function not in _BACKWARD:
            return recording.record(function, args, named)
        losses = [args[0]] if isinstance(args[0], Tensor) else list(args[0])
        is_plain = named.get("gradient") is None and named.get("grad_tensors") is None
        if len(losses) != 1 or losses[0].numel() != 1 or not is_plain:
            raise QuorateError("with `privacy`, a batch has one loss, which is a single number", "loss.backward()")
        with recording.pause():
            self._add(recording, losses[0])
        return None

    def _call_module(
        self, module: nn.Module, args: Sequence[Any], named: Mapping[str, Any], run: Callable[[], Any]
    ) -> Any:
        recording = self._recording
        if recording is None or not recording.is_active:
            return run()

        def run_quickly() -> Any:
            with leave_function_mode(self._mode) if not recording.is_active else nullcontext():
                return run()

        return recording.record_module(module, args, named, run_quickly)

    @contextmanager
    def _watch_pass(self, losses: Sequence[Tensor], keeps_graph: bool) -> Iterator[None]:
        if self._counted and not self._is_own_pass:
            raise QuorateError("with `privacy`, a batch has one call of `backward()`", "add its losses up first")
        yield

    def _add(self, recording: Recording, loss: Tensor) -> None:
        self._require_only_trained(loss)
        recorded = recording.find_calls(loss)
        if recorded.batch != min(self._pending):
            raise QuorateError(
                "the script has left out a batch, or has used one twice. That may depend on its rows, but epsilon holds"
                " only if chance alone chooses the rows of a step",
                LOADER,
            )
        batch = self._pending.pop(recorded.batch)
        if not self._pending:
            self._drop_batches()
        self.on_batch(recorded.batch)
        with pass_calls(), draw_secretly(self._trained[0].device):
            try:
                variables = [each.variables for each in self._attributes.values()]
                with keep_variables(variables):
                    self._follow_trace(recorded, batch)
                    if batch.draw.copies != self.copies:
                        batch = batch.collator.load(batch.draw._replace(copies=self.copies))
                    self._add_batch(batch, recorded, float(loss.detach()) / recorded.factor)
                if self._sentinel is not None and not self._may_change:
                    with keep_variables(variables):
                        self._sentinel.require_same(batch.sentinel)
            except QuorateError:
                raise
            except Exception as error:
                raise QuorateError(
                    f"`privacy` computes each row's gradient alone, but without the other rows, the loss fails"
                    f" {' '.join(getattr(error, '__notes__', ()))}: {type(error).__name__}: {error}",
                    "write the loss so that it works for a batch of any size, with one term for each row",
                ) from error
        self.used += 1
        self._is_own_pass = True
        try:
            trained = [each for each in self._trained if each.requires_grad]
            with torch.enable_grad():
                _NoGradient.apply(loss.detach(), *trained).backward()
        finally:
            self._is_own_pass = False

    def _require_only_trained(self, loss: Tensor) -> None:
        trained = set(map(id, self._trained))
        for node in list_nodes([loss]):
            variable = getattr(node, "variable", None)
            if isinstance(variable, nn.Parameter) and id(variable) not in trained:
                raise QuorateError(
                    f"the loss has a parameter of shape {list(variable.shape)} that is not both in `model` and in the"
                    " optimizer. Without noise, it would carry one row's influence into the gradients of all others",
                    "share that layer, or freeze it by `requires_grad_(False)`; `privacy` allows no personal layer",
                )

    def _follow_trace(self, recorded: Recorded, batch: Batch) -> None:
        """Take the first trace, and refuse a later one that differs."""
        called = {each.function for each in recorded.calls if isinstance(each.function, nn.Module)}
        if self._trace is not None and not self._may_change:
            difference = self._trace.find_difference(recorded.calls)
            if difference is not None or self._trace.has_other_constants():
                what = "a tensor or a frozen parameter" if difference is None else f"the call of `{difference.name}`"
                raise QuorateError(
                    f"the loss differs from that of the first step, in {what}. Quorate can't see whether that follows"
                    " from the batch's size or from earlier rows, through which one row would change the gradients of"
                    " the other rows",
                    f"compute each loss in the same way, with sizes as in `loss / len(x)`; {CHANGING}",
                )
            for module in self._attributes.keys() - self._trace.attributes.keys():
                if next(module.parameters(), None) is None:  # the script may make a new one in each step
                    del self._attributes[module]
            return
        attributes = {module: each for module, each in self._attributes.items() if module in called}
        trace = Trace(recorded.calls, recorded.loss, attributes)
        is_known = self._trace is not None and self._trace.find_difference(recorded.calls) is None
        self._trace = trace
        _require_no_batch_norm(trace)
        if not is_known:
            self._compare_first_people(batch, recorded.factor)
        collator = batch.collator
        rows = len(collator.repeat(collator.sentinel.rows, self.copies))
        self._sentinel = Sentinel(trace, self._trained, collator.sentinel.first[self.copies], rows)
        self._clipper = Clipper(trace, self._trained, self._max_norm, self._sentinel.largest)

    def _compare_first_people(self, batch: Batch, factor: float) -> None:
        """Compare a few people with their parts. A loss that fails for one row, as after `squeeze()`, gets it twice."""
        people = batch.list_examples()
        try:
            self._compare(batch.collator, people[:2], factor)
        except Exception:
            if self.copies == 2:
                raise
            self.copies = 2
            self._compare(batch.collator, people[:2], factor)
        self._compare(batch.collator, people[:_COMPARED], factor)

    def _compare(self, collator: Collator, people: Sequence[Any], factor: float) -> None:
        assert self._trace is not None
        if len(people) < 2:
            return
        rows = [collator.repeat(collator.read(each), self.copies) for each in people]
        half = len(rows) // 2
        parts = [[row for each in part for row in each] for part in (rows[:half], rows[half:], rows)]
        loads = [partial(collator.collate_leaves, each) for each in parts]
        self._kind = compare_with_parts(self._trace, self._trained, loads) or self._kind
        require_mean(self._kind, factor)

    def _may_hold_rows(self, batch: Batch, recorded: Recorded) -> bool:
        """Return whether the trace may have a number or a branch that one person of the first batch has decided.

        The second batch has other people, and is refused unless it gives the same trace. No person is in both.
        """
        if self.used or self._may_change or batch.collator.is_plain:
            return False
        return recorded.has_python_values or recorded.has_read_sizes

    def _add_batch(self, batch: Batch, recorded: Recorded, loss: float) -> None:
        assert self._clipper is not None
        if self.most_batches is not None and self.batches >= self.most_batches:
            return
        if not self._counted:
            self._totals = [
                widen(torch.zeros_like(each, memory_format=torch.contiguous_format)) for each in self._trained
            ]
        if self._may_hold_rows(batch, recorded):
            self._counted.append([])
            return
        earlier = np.concatenate([[], *self._counted])
        losses = []
        for group in batch.groups:
            counts = torch.from_numpy(~np.isin(group.people, earlier))  # a person counts once in a step
            losses.append(self._clipper.add(self._totals, group, counts))
        self._counted.append(batch.draw.people)
        if losses and batch.shows_drawn and not self._explains(torch.cat(losses), loss):
            people = batch.draw.rows
            parts = ceil(len(people) / _COMPARED)
            for first in range(parts):  # so that none has only one person
                self._compare(batch.collator, people[first::parts], recorded.factor)
            self._is_plain_mean = False  # it has weights or dropout

    def _explains(self, losses: Tensor, loss: float) -> bool:
        """Return whether the script's loss may be a mean of the people's. If not, chance may still be the cause."""
        if not isfinite(loss) or not losses.isfinite().any():
            return True
        losses = losses[losses.isfinite()]
        if self._kind == "sum":
            loss *= self.copies / len(losses)
        low, high = (losses.mean(), losses.mean()) if self._is_plain_mean else losses.aminmax()
        slack = _ROUNDING * float(losses.abs().mean())
        return float(low) - slack <= loss <= float(high) + slack

    def take(self) -> Tensor:
        """Return the sum (d,) of the people's clipped gradients in host memory, and begin the next one."""
        if not self._counted:
            raise QuorateError("with `privacy`, each step needs the gradient of a batch that Quorate has drawn", LOADER)
        with self.pause():
            sizes = [each.numel() for each in self._totals]
            total = torch.empty(sum(sizes), dtype=torch.float64, device="cpu")
            for part, each in zip(total.split(sizes), self._totals, strict=True):
                part.copy_(each.flatten().cpu())
        self._counted = []
        self._totals = []
        return total
