"""The calls by which a script computes its loss from a batch, in a form that runs on other rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.loops.privacy.gradients.attributes import Attributes
from quorate.loops.privacy.gradients.trees import Path, are_same, count_each_writes, fetch, list_ends, replace

BATCH = -1
NO_VALUE: Any = object()


class Source:
    """Stands for a part of a call's result, or of the batch if `call` is `BATCH`."""

    __slots__ = ("call", "path")

    def __init__(self, call: int, path: Path) -> None:
        self.call = call
        self.path = path


class Call(NamedTuple):
    """A call of a torch function, or of a module with all that it does.

    Args:
        arguments: The positional and the named ones, with a `Source` for all that the step has computed.
        precision: The device and the type of `torch.autocast`; None without it.
        where: The script's line.
        value: The result, if the script has taken it into Python, where it may have decided anything.
    """

    function: Any
    arguments: tuple[Sequence[Any], Mapping[str, Any]]
    has_gradients: bool
    precision: tuple[str, torch.dtype] | None
    where: str
    value: Any = NO_VALUE

    @property
    def name(self) -> str:
        """That of the function, or of the module's class."""
        return str(getattr(self.function, "__name__", type(self.function).__name__))


def is_source(value: Any) -> bool:
    """Return whether a value is a `Source`."""
    return type(value) is Source


def _are_same(first: Any, second: Any) -> bool:
    if is_source(first) and is_source(second):
        return bool((first.call, first.path) == (second.call, second.path))
    return are_same(first, second)


def _have_same_ends(first: Any, second: Any) -> bool:
    ours = list(list_ends(first))
    theirs = list(list_ends(second))
    return len(ours) == len(theirs) and all(map(_are_same, ours, theirs))


class Trace:
    """Computes a loss from the leaves of a batch.

    Args:
        loss: Its place among the results.
        attributes: Those of each called module before it saw a batch.
    """

    def __init__(self, calls: Sequence[Call], loss: Source, attributes: Mapping[nn.Module, Attributes]) -> None:
        self.calls = calls
        self._loss = loss
        self.attributes = attributes
        ends = [leaf for each in calls for leaf in list_ends(each.arguments)]
        self.inputs = list(dict.fromkeys(each.path for each in ends if is_source(each) and each.call == BATCH))
        """The paths of the batch that it uses."""
        self._tensors = [each for each in ends if isinstance(each, Tensor) and not each.requires_grad]
        self._tensors += [each for module in attributes for each in module.parameters() if not each.requires_grad]
        self._writes = count_each_writes(self._tensors)

    def has_other_constants(self) -> bool:
        """Return whether anybody has changed a frozen parameter, or a tensor that it takes from the script."""
        return count_each_writes(self._tensors) != self._writes

    def find_difference(self, calls: Sequence[Call]) -> Call | None:
        """Return the first of some calls that differs from this trace's; None if all agree."""
        for ours, theirs in zip(self.calls, calls, strict=False):
            is_same = ours.function == theirs.function
            if not is_same and isinstance(ours.function, nn.Module) and isinstance(theirs.function, nn.Module):
                is_same = self.attributes[ours.function].describes(theirs.function)
            is_same &= (ours.has_gradients, ours.precision) == (theirs.has_gradients, theirs.precision)
            if not is_same or not _have_same_ends((ours.arguments, ours.value), (theirs.arguments, theirs.value)):
                return theirs
        return None if len(calls) == len(self.calls) else calls[-1]

    @contextmanager
    def restore_attributes(self) -> Iterator[None]:
        """Give the modules their first attributes within this context. Of two for one module, the older ones count."""
        with ExitStack() as stack:
            for each in reversed(list(self.attributes.values())):
                stack.enter_context(each.restore())
            yield

    @contextmanager
    def keep_attributes(self) -> Iterator[None]:
        """Undo at the end of this context what runs have stored in the modules."""
        with ExitStack() as stack:
            for each in self.attributes.values():
                stack.enter_context(each.keep())
            yield

    def run(self, batch: Mapping[Path, Any], is_precise: bool = False) -> Tensor:
        """Return the loss of a batch, which is given by its leaves; `is_precise` leaves out `torch.autocast`."""
        results: list[Any] = []

        def look_up(source: Source) -> Any:
            return batch[source.path] if source.call == BATCH else fetch(results[source.call], source.path)

        for call in self.calls:
            try:
                results.append(_make_call(call, look_up, is_precise))
            except Exception as error:
                error.add_note(f"in `{call.name}` at {call.where}")
                raise
            if call.value is not NO_VALUE and not _have_same_ends(results[-1], call.value):
                raise QuorateError(
                    f"before its loss is complete, the script takes a value of the batch into Python, by `{call.name}`"
                    f" at {call.where}. One person alone has another value, so each gradient may depend on the other"
                    " rows, and clipping can't limit what one row reveals",
                    "compute with tensors in place of that value, or read it after `backward()`",
                )
        loss: Tensor = look_up(self._loss)
        return loss.reshape(())


def _make_call(call: Call, look_up: Callable[[Source], Any], is_precise: bool) -> Any:
    positional, named = replace(call.arguments, look_up, is_source)
    precision: Any = nullcontext()
    if call.precision is not None:  # its cache would keep the weights of an earlier step
        precision = torch.autocast(*call.precision, enabled=not is_precise, cache_enabled=False)
    with torch.set_grad_enabled(call.has_gradients), precision:
        return call.function(*positional, **named)
