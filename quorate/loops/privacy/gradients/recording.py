"""Records the calls that a script makes from its batch to its loss."""

from __future__ import annotations

import builtins
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from os.path import basename
from typing import Any, NamedTuple
from weakref import ref

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.utils.checkpoint import checkpoint

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import get_storage_id
from quorate.loops.privacy.gradients.attributes import Attributes, list_tensors
from quorate.loops.privacy.gradients.class_weights import PRODUCTS
from quorate.loops.privacy.gradients.numbers import Followed, follow, to_plain
from quorate.loops.privacy.gradients.trace import BATCH, NO_VALUE, Call, Source, is_source
from quorate.loops.privacy.gradients.trees import count_each_writes, replace, walk
from quorate.loops.script.frames import list_script_frames
from quorate.loops.script.hooks import SharedPatch
from quorate.training.losses.reductions import DIVISIONS

_SIZES = (Tensor.size, Tensor.shape.__get__, Tensor.numel, Tensor.nelement, torch.numel)  # type: ignore[attr-defined]
_NO_READS = frozenset(
    ["__get__", "__hash__", "__repr__", "__format__", "__len__", "data_ptr", "is_contiguous", "stride"]
)
_CONSTRUCTORS = frozenset([torch.tensor, torch.as_tensor, torch.asarray, Tensor.new_tensor])
_OPEN: ContextVar[Recording | None] = ContextVar("recording", default=None)
_IN_MODULE = "do that within a module's `forward`, and return the result from there"


def _follow_lengths(get_length: Callable[[Any], int]) -> Callable[[Any], int]:
    """Return a `len` for the time of a recording, since Python's own turns a followed number into a plain one."""

    def follow_length(value: Any, /) -> int:
        recording = _OPEN.get() if isinstance(value, Tensor) else None
        if recording is None or not recording.is_active:
            return get_length(value)
        length: int = recording.record(Tensor.size, (value, 0), {}) if value.dim() else get_length(value)
        return length

    return follow_length


_LENGTHS = SharedPatch(builtins, "len", _follow_lengths)


class _Entry(NamedTuple):
    """A recorded call.

    Args:
        needs: The earlier entries whose results it takes, or which have changed these in place.
        batches: The numbers of the batches on which it depends.
        problem: Why no loss may depend on it.
    """

    call: Call
    needs: frozenset[int]
    batches: frozenset[int]
    problem: QuorateError | None


class _Known(NamedTuple):
    """An object that a batch has brought, or that a recorded call has returned."""

    get: Callable[[], Any]
    source: Source
    batches: frozenset[int]
    has_gradient: bool


class Recorded(NamedTuple):
    """The calls that a loss needs.

    Args:
        batch: The number of its batch.
        factor: The constant by which the script has multiplied it at the end, as for an accumulation.
        has_python_values: Whether the batch has anything but tensors.
        has_read_sizes: Whether the loop has got the size of a tensor that depends on the batch.
    """

    calls: list[Call]
    loss: Source
    batch: int
    factor: float
    has_python_values: bool
    has_read_sizes: bool


class _Inputs:
    """What the arguments of one call depend on."""

    def __init__(self) -> None:
        self.needs: set[int] = set()
        self.batches: set[int] = set()
        self.tensors: list[Tensor] = []
        self.problem: QuorateError | None = None


def _locate() -> str:
    frames = list_script_frames()
    return f"{basename(frames[0].f_code.co_filename)}:{frames[0].f_lineno}" if frames else "a library's line"


class Recording:
    """The calls from the first batch of a step on.

    Args:
        attributes: Those of each module before its first call; a module that is called for the first time is added.
        locates: Whether each call gets the script's line, which takes time.
    """

    def __init__(self, attributes: dict[nn.Module, Attributes], device: torch.device, locates: bool) -> None:
        self.attributes = attributes
        self._device = device.type
        self._locates = locates
        self._entries: list[_Entry] = []
        self._known: dict[int, _Known] = {}
        self._writes: dict[int, tuple[Tensor, list[int]]] = {}  # by storage, which the tensor keeps from being reused
        self._reads: list[int] = []
        self._modules: dict[nn.Module, int] = {}  # the last call of each
        self._holders: set[nn.Module] = set()  # that had a value of the batch before their call
        self._has_python_values = False
        self._has_read_sizes = False
        self._stack = ExitStack()
        self.is_active = False
        """Whether the script's own code is running, and not that of a module or of Quorate."""

    def start(self) -> None:
        """Begin, or go on after a `stop`."""
        if not self.is_active:
            self.is_active = True
            self._stack.enter_context(_LENGTHS.apply())
            self._stack.callback(_OPEN.set, None)
            _OPEN.set(self)

    def stop(self) -> None:
        """Record no further calls."""
        self.is_active = False
        self._stack.close()

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Record nothing within this context."""
        was_active = self.is_active
        self.is_active = False
        try:
            yield
        finally:
            self.is_active = was_active and _OPEN.get() is self

    def add_batch(self, number: int, batch: Any) -> None:
        """Learn the objects of a batch."""
        with self.pause():
            for path, leaf in walk(batch):
                self._has_python_values |= not isinstance(leaf, Tensor | None)
                if not isinstance(leaf, int | float | str | None):  # whose identity says nothing
                    self._learn(leaf, Source(BATCH, path), frozenset([number]))

    def _learn(self, value: Any, source: Source, batches: frozenset[int]) -> None:
        if isinstance(value, Tensor):
            self._known[id(value)] = _Known(
                ref(value), source, batches, value.requires_grad and torch.is_grad_enabled()
            )
        else:
            self._known[id(value)] = _Known(lambda: value, source, batches, False)

    def _find(self, value: Any) -> _Known | None:
        if isinstance(value, Followed):
            known: _Known = value.source
            return known if value.recorder is self else None
        found = self._known.get(id(value))
        return found if found is not None and found.get() is value else None

    def _is_leaf(self, value: Any) -> bool:
        return isinstance(value, Tensor | Followed) or self._find(value) is not None

    def _describe(self, inputs: _Inputs, value: Any) -> Any:
        """Return what stands for an argument in the trace."""
        known = self._find(value)
        if isinstance(value, Tensor):
            known = known or self._find_attribute(value)
            inputs.tensors.append(value)
            inputs.problem = inputs.problem or self._judge(value, known)
            for number in self._writes.get(self._get_storage(value), (None, ()))[1] if self._writes else ():
                inputs.needs.add(number)
                inputs.batches |= self._entries[number].batches
        if known is None:
            return to_plain(value)
        inputs.batches |= known.batches
        if known.source.call != BATCH:
            inputs.needs.add(known.source.call)
        return known.source

    @staticmethod
    def _get_storage(tensor: Tensor) -> int:
        return get_storage_id(tensor) if tensor.layout == torch.strided else id(tensor)

    def _find_attribute(self, tensor: Tensor) -> _Known | None:
        """Return a tensor that a module's call has left in an attribute, such as a second loss."""
        for called, number in self._modules.items() if not isinstance(tensor, nn.Parameter) else ():
            if self.attributes[called].had(tensor):
                continue
            for module in called.modules():
                for name in (name for name, each in list_tensors(module) if each is tensor):
                    call = Call(getattr, ((module, name), {}), True, None, self._entries[number].call.where)
                    self._entries.append(_Entry(call, frozenset([number]), self._entries[number].batches, None))
                    self._learn(tensor, Source(len(self._entries) - 1, ()), self._entries[number].batches)
                    return self._find(tensor)
        return None

    def _judge(self, tensor: Tensor, known: _Known | None) -> QuorateError | None:
        """Return an error if a tensor may depend on the batch in a way that was not recorded."""
        is_custom = isinstance(tensor.grad_fn, BackwardCFunction) and (known is None or not known.has_gradient)
        if is_custom or (known is None and tensor.grad_fn is not None):
            return QuorateError(
                f"the loss uses a tensor at {_locate()} that Quorate can't compute for each row alone: it comes from a"
                " hook, from an earlier step, or from an `autograd.Function` outside the model",
                _IN_MODULE,
            )
        is_of_numpy = known is None and tensor.layout == torch.strided and not tensor.untyped_storage().resizable()
        return self._refuse_python_values() if is_of_numpy and self._has_python_values else None

    @staticmethod
    def _refuse_python_values() -> QuorateError:
        return QuorateError(
            f"the batch has values that are no tensors, and the loop makes a tensor of Python's or NumPy's values at"
            f" {_locate()}. Quorate can't see from which rows it comes, so it may depend on the other rows",
            "make the batch's tensors in the collate function, and any others by `torch.tensor` before the loop",
        )

    def _begin(self, positional: Sequence[Any], named: Mapping[str, Any]) -> tuple[_Inputs, Any]:
        inputs = _Inputs()
        return inputs, replace((tuple(positional), dict(named)), partial(self._describe, inputs), self._is_leaf)

    def _add(self, function: Any, arguments: Any, inputs: _Inputs, value: Any = NO_VALUE) -> int:
        precision = None
        if torch.is_autocast_enabled(self._device):
            precision = (self._device, torch.get_autocast_dtype(self._device))
        where = _locate() if self._locates else ""
        call = Call(function, arguments, torch.is_grad_enabled(), precision, where, value)
        self._entries.append(_Entry(call, frozenset(inputs.needs), frozenset(inputs.batches), inputs.problem))
        if value is not NO_VALUE:
            self._reads.append(len(self._entries) - 1)
        return len(self._entries) - 1

    def _follow(self, value: Any, number: int, path: tuple[int, ...] = ()) -> Any:
        return follow(value, self, _Known(lambda: None, Source(number, path), self._entries[number].batches, False))

    def calculate(self, function: Callable[..., Any], operands: tuple[Any, ...]) -> Any:
        """See `Recorder`."""
        result = function(*map(to_plain, operands))
        if not self.is_active or not isinstance(result, int | float):
            return result
        inputs, arguments = self._begin(operands, {})
        return self._follow(result, self._add(function, arguments, inputs))

    def read(self, function: Callable[..., Any], operands: tuple[Any, ...]) -> Any:
        """See `Recorder`."""
        result = function(*map(to_plain, operands))
        if self.is_active:
            inputs, arguments = self._begin(operands, {})
            self._add(function, arguments, inputs, result)
        return result

    def record(
        self, function: Any, positional: Sequence[Any], named: Mapping[str, Any], run: Callable[[], Any] | None = None
    ) -> Any:
        """Make a call, by `run` if that is given, and return its result."""
        name = getattr(function, "__name__", "")
        with self.pause():
            if name in _NO_READS and function not in _SIZES:
                result = function(*positional, **named)
                if not isinstance(result, Tensor):
                    return result
                run = lambda: result  # noqa: E731
            inputs, arguments = self._begin(positional, named)
            before = count_each_writes(inputs.tensors)
            result = function(*positional, **named) if run is None else run()
            if function in _SIZES:
                return self._follow_sizes(function, arguments, inputs, result)
            pairs = zip(inputs.tensors, before, count_each_writes(inputs.tensors), strict=True)
            changed = [each for each, old, new in pairs if old != new]
            if name in ("__set__", "register_hook"):
                changed = inputs.tensors[:1]
            self._judge_call(function, positional, inputs, changed)
            self._end(function, arguments, inputs, result, changed)
            return result

    def _follow_sizes(self, function: Any, arguments: Any, inputs: _Inputs, sizes: Any) -> Any:
        if not inputs.batches:
            return sizes
        self._has_read_sizes = True
        number = self._add(function, arguments, inputs)
        if isinstance(sizes, int):
            return self._follow(sizes, number)
        return torch.Size([self._follow(each, number, (axis,)) for axis, each in enumerate(sizes)])

    def _judge_call(self, function: Any, positional: Sequence[Any], inputs: _Inputs, changed: Sequence[Tensor]) -> None:
        if function is Tensor.register_hook:
            inputs.problem = QuorateError(f"Quorate can't run the hook of {_locate()} for each row alone", _IN_MODULE)
        elif function in self._holders:
            inputs.problem = QuorateError(
                f"the script has stored a value of the batch in a `{type(function).__name__}`, through which one row"
                " could change the gradients of the other rows",
                "pass that value as an argument of the module's call",
            )
        elif any(self._find(each) is None for each in changed):
            inputs.problem = QuorateError(
                f"the loss uses a tensor that the loop changes in place at {_locate()}, and that outlasts the step. It"
                " could carry one row into the gradients of other rows",
                "leave out running statistics and queues of earlier rows",
            )
        elif function in _CONSTRUCTORS and self._has_python_values and not inputs.batches:
            is_data = not positional or not isinstance(positional[-1], int | float | Tensor)
            inputs.problem = self._refuse_python_values() if is_data else inputs.problem

    def _end(self, function: Any, arguments: Any, inputs: _Inputs, result: Any, changed: Sequence[Tensor]) -> None:
        parts = [(path, each) for path, each in walk(result) if isinstance(each, Tensor)]
        is_read = not parts and not changed and result is not None
        if is_read and not inputs.batches:
            return
        number = self._add(function, arguments, inputs, result if is_read else NO_VALUE)
        for each in changed:
            self._writes.setdefault(self._get_storage(each), (each, []))[1].append(number)
        for path, each in parts:
            # A tensor that outlasts the step stays one, also if a call such as `to` returns it as it is.
            if self._find(each) is not None or not any(each is given for given in inputs.tensors):
                self._learn(each, Source(number, path), frozenset(inputs.batches))

    def record_module(
        self, module: nn.Module, positional: Sequence[Any], named: Mapping[str, Any], run: Callable[[], Any]
    ) -> Any:
        """Make a module's call, which the trace repeats as a whole."""
        with self.pause():
            parameters = list(module.parameters())
        if not parameters and type(module).__module__.startswith("torch.nn.modules.loss"):
            return run()  # its functions are recorded, since a script may build it from the batch
        with self.pause():
            is_new = module not in self.attributes
            if is_new:
                self.attributes[module] = Attributes(module)
                found = filter(None, map(self._find, self.attributes[module].list_values()))
                if any(each.batches for each in found):
                    self._holders.add(module)
            before = count_each_writes(parameters)
        if parameters and torch.is_grad_enabled():  # the script's graph then keeps no activations
            run = partial(checkpoint, run, use_reentrant=False)
        result = self.record(module, positional, named, run)
        with self.pause():
            if count_each_writes(parameters) != before:
                raise QuorateError(
                    f"the forward pass of `{type(module).__name__}` changes parameters, as an embedding with `max_norm`"
                    " does. With `privacy`, only the noisy steps may do that",
                    "leave out `max_norm`, and any initialisation from the first batch",
                )
        if self._entries and self._entries[-1].call.function is module:
            self._modules[module] = len(self._entries) - 1
        return result

    def find_calls(self, loss: Tensor) -> Recorded:
        """Return what a loss needs, or raise a `QuorateError`."""
        inputs = _Inputs()
        root = self._describe(inputs, loss)
        if inputs.problem is not None:
            raise inputs.problem
        if not is_source(root) or root.call == BATCH or len(inputs.batches) != 1:
            raise QuorateError(
                f"with `privacy`, a loss belongs to one batch of `split_work`, but this one uses the tensors of"
                f" {len(inputs.batches)} batches",
                "compute each loss from the tensors of one batch, and make these in the collate function",
            )
        # A change through a view has another result than the loss itself.
        pending = [each for each in inputs.needs if each > root.call]
        root, factor = (root, 1.0) if pending else self._remove_factors(root)
        last = max([root.call, *pending])
        (batch,) = inputs.batches
        pending += [root.call, *(each for each in self._reads if each < last and batch in self._entries[each].batches)]
        needed: set[int] = set()
        while pending:
            if (number := pending.pop()) not in needed:
                needed.add(number)
                pending += self._entries[number].needs
        places = {number: place for place, number in enumerate(sorted(needed))} | {BATCH: BATCH}

        def renumber(source: Source) -> Source:
            return Source(places[source.call], source.path)

        calls = []
        for entry in (self._entries[each] for each in sorted(needed)):
            if entry.problem is not None:
                raise entry.problem
            calls.append(entry.call._replace(arguments=replace(entry.call.arguments, renumber, is_source)))
        return Recorded(calls, renumber(root), batch, factor, self._has_python_values, self._has_read_sizes)

    def _remove_factors(self, loss: Source) -> tuple[Source, float]:
        """Return a loss without the positive constants by which it was multiplied last, and their product."""
        factor = 1.0
        while True:
            entry = self._entries[loss.call]
            function = entry.call.function
            operands, named = entry.call.arguments
            if not (function in PRODUCTS or function in DIVISIONS) or len(operands) != 2 or named:
                return loss, factor
            inner, constant = operands
            is_plain = is_source(inner) and inner.call != BATCH and max(entry.needs) == inner.call
            if not is_plain or not isinstance(constant, int | float) or not constant > 0:
                return loss, factor
            factor = (operator.truediv if function in DIVISIONS else operator.mul)(factor, constant)
            loss = inner
