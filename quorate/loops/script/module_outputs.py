"""Answers a script's calls of its modules from memory, in an iteration that repeats an earlier one.

Only outermost calls count, and only if their inputs have the recorded values. Any other call is really made, so a
script whose inputs change, as with a recurrent state, loses time, but gets no wrong output.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from operator import is_
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from quorate.core import torch_internals as internals
from quorate.core.global_generators import RandomState
from quorate.loops.script.hooks import SharedPatch
from quorate.loops.script.module_state import ModuleState, count_batches
from quorate.loops.script.side_effects import SideEffects
from quorate.loops.script.stand_ins import list_differentiable, make_stand_in
from quorate.loops.script.values import are_equal, copy_leaf, copy_value, list_leaves, map_tensors

_MOST_LEAVES = 100_000  # of a call's arguments
_LONGEST_GAP = 3  # iterations between regular calls; the code before and after an inner loop counts as two
_TOLD_MISSES = 16
_OTHER_INPUTS = (
    "gets other inputs in each, such as a number that follows the index, or batches that come neither from a"
    " `DataLoader` nor from the global random generators"
)
_OUTERMOST: ContextVar[ModuleOutputs | None] = ContextVar("module outputs", default=None)
Enclosure = Callable[[nn.Module, Sequence[Any], Mapping[str, Any], Callable[[], Any]], Any]
"""Takes a module, the arguments of its call, and a function that makes the call; returns the output."""
_ENCLOSURE: ContextVar[Enclosure | None] = ContextVar("enclosure of module calls", default=None)


def _intercept_module(call: Callable[..., Any]) -> Callable[..., Any]:
    def call_module(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        # A silent DDP wrapper computes nothing, but all processes must run its hooks equally often.
        if torch.compiler.is_compiling() or isinstance(module, DistributedDataParallel):
            return call(module, *args, **kwargs)
        if (enclose := _ENCLOSURE.get()) is not None:
            return enclose(module, args, kwargs, partial(call_within, module, args, kwargs))
        outputs = _OUTERMOST.get()
        if outputs is None or internals.get_backward_pass_id() != -1:
            return call(module, *args, **kwargs)
        with pass_calls():
            return outputs.call_module(module, (args, kwargs), partial(call, module, *args, **kwargs))

    def call_within(module: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        token = _ENCLOSURE.set(None)
        try:
            return call_module(module, *args, **kwargs)
        finally:
            _ENCLOSURE.reset(token)

    return call_module


def _intercept_loader(load: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def load_batch(iterator: Any) -> Any:
        outputs = _OUTERMOST.get()
        if outputs is None or not outputs.is_open:
            return load(iterator)
        with pass_calls():
            return outputs.replace_batch(iterator, load(iterator))

    return load_batch


@contextmanager
def pass_calls() -> Iterator[None]:
    """Make all calls within this context as they are."""
    token = _OUTERMOST.set(None)
    enclosure = _ENCLOSURE.set(None)
    try:
        yield
    finally:
        _ENCLOSURE.reset(enclosure)
        _OUTERMOST.reset(token)


_PATCHES = (
    SharedPatch(nn.Module, "__call__", _intercept_module),
    SharedPatch(internals.LoaderIterator, "__next__", _intercept_loader),
)


@contextmanager
def enclose_calls(enclose: Enclosure) -> Iterator[None]:
    """Pass this thread's outermost calls of modules to a function within this context."""
    with _PATCHES[0].apply():
        _ENCLOSURE.set(enclose)
        try:
            yield
        finally:
            _ENCLOSURE.set(None)


def _count_writes(value: Any) -> list[int]:
    tensors = (each for each in value if isinstance(each, Tensor) and not each.is_inference())
    return list(map(internals.count_writes, tensors))


def _list_state(module: nn.Module) -> tuple[list[Any], list[int]]:
    """Return the objects on which a module's output may depend, and the writes to its tensors."""
    tensors = [*module.parameters(), *module.buffers()]
    attributes = chain.from_iterable(vars(each).values() for each in module.modules())
    return [*tensors, *attributes], _count_writes(tensors)


def _are_same(first: list[Any], second: list[Any]) -> bool:
    return len(first) == len(second) and all(map(is_, first, second))


@dataclass
class _Call:
    """A call that was really made.

    Args:
        draws: The random states before and after it, if it has drawn any numbers.
        attributes: The tensors that it has left in the modules' attributes.
        original: Its own output, with the graph, while an iteration that computes gradients may still take that.
        state: The result of `_list_state`, if there is an original.
    """

    inputs: list[Any]
    output: Any
    writes: list[int]
    draws: tuple[RandomState, RandomState] | None
    attributes: list[Any]
    seconds: float
    original: Any = None
    state: tuple[list[Any], list[int]] | None = None


@dataclass
class _Series:
    """The calls of one object in one mode, by their number within an iteration.

    Args:
        usual: Their count in the iteration before. Only so many are recorded, or a validation would fill the memory.
    """

    iteration: int
    count: int = 0
    usual: int = 0
    records: dict[int, Any] = field(default_factory=dict)


class ModuleOutputs:
    """The recorded calls of one loop.

    Args:
        count_collectives: Returns a number that rises with each of the script's collective calls.
        log: Prints a line.
    """

    def __init__(self, device: torch.device, count_collectives: Callable[[], int], log: Callable[[str], None]) -> None:
        self._device = device
        self._count_collectives = count_collectives
        self._log = log
        self._iteration = 0
        self._series: dict[Hashable, _Series] = {}
        self._attributes: dict[nn.Module, list[tuple[nn.Module, str]] | None] = {}  # see `SideEffects`
        self._batches: dict[tuple[nn.Module, bool], dict[nn.Module, int]] = {}  # see `ModuleState`; by the mode
        self._overwritten: set[nn.Module] = set()  # whose outputs the script changes in place
        self._causes: dict[nn.Module, str] = {}  # why some can't be recorded
        self._misses: dict[nn.Module, int] = {}  # the last repeats in a row that had to compute an output
        self._is_real = True
        self._precedes_real = False
        self._has_new_batch = True
        self.is_open = False
        """Whether the script's own code of an iteration is running."""
        self.is_recording = False
        self.ignores_state = False
        """Whether a call is answered from memory even if it changes a counter or a buffer."""
        self.repeats_batches = False
        """Whether a loader that the script reads by itself gives the last batch again in a repeat."""
        self.has_collectives = False
        """Whether a module has made a collective call."""
        self.has_other_inputs = False
        """Whether a call of the present iteration has had other inputs than the recorded one."""
        self.has_recomputed = False
        """Whether a real iteration has had to make a call again, as that of a module whose input has a graph."""
        self.reused_seconds = 0.0
        """The time, by `now`, of the calls whose outputs a real iteration has taken."""
        self.now: Callable[[], float] = float
        self.before_call: Callable[[Any], None] = lambda arguments: None
        self.after_call: Callable[[], None] = lambda: None
        self.on_batch: Callable[[Any], None] = lambda batch: None

    def start(self, stack: ExitStack) -> None:
        """Intercept this thread's calls until `stack` is closed."""
        for each in _PATCHES:
            stack.enter_context(each.apply())
        stack.callback(self._series.clear)
        stack.callback(_OUTERMOST.set, _OUTERMOST.get())
        _OUTERMOST.set(self)

    def begin_iteration(self, is_real: bool, precedes_real: bool, has_new_batch: bool) -> None:
        """Begin an iteration; `precedes_real`: a later one will compute the gradients of the same batch."""
        self._iteration += 1
        self.is_open = True
        self._is_real = is_real
        self._precedes_real = precedes_real
        self._has_new_batch = has_new_batch
        self.has_other_inputs = False
        oldest = self._iteration - _LONGEST_GAP
        self._series = {key: each for key, each in self._series.items() if each.iteration >= oldest}

    def drop_graphs(self) -> None:
        """Note that the weights may have changed."""
        for series in self._series.values():
            for each in series.records.values():
                if isinstance(each, _Call):
                    each.original = each.state = None

    def _count_call(self, key: Hashable) -> tuple[dict[int, Any], int] | None:
        """Return the records of a call's series, and its number; None if it is not to be recorded."""
        series = self._series.setdefault(key, _Series(self._iteration))
        if series.iteration != self._iteration:
            series.iteration = self._iteration
            series.usual = series.count
            series.count = 0
        series.count += 1
        if not self.is_recording:
            series.records.clear()
        return (series.records, series.count - 1) if self.is_recording and series.count <= series.usual else None

    def replace_batch(self, iterator: Any, batch: Any) -> Any:
        """Return what the script gets for a loader's batch. The loader has advanced, so it ends as on one machine."""
        self.on_batch(batch)
        place = self._count_call(iterator) if self.repeats_batches else None
        if place is None:
            return batch
        records, number = place
        if self._has_new_batch or number not in records:
            records[number] = copy_value(batch)
            return batch
        return copy_value(records[number])

    def call_module(self, module: nn.Module, arguments: Any, compute: Callable[[], Any]) -> Any:
        """Return the output of an outermost call."""
        place = None
        if self.is_open:
            self.before_call(arguments)
            place = self._count_call((module, module.training, torch.is_grad_enabled()))
        inputs = list(islice(list_leaves(arguments), _MOST_LEAVES)) if place else []
        parameters = list(module.parameters()) if place else []
        if place and len(inputs) < _MOST_LEAVES and self._can_record(module, parameters):
            output = self._find_output(module, parameters, arguments, inputs, compute, *place)
        else:
            output = compute()
            if place and module in self._causes:
                self._count_miss(module, is_miss=True)
        self.after_call()
        return output

    def _can_record(self, module: nn.Module, parameters: list[nn.Parameter]) -> bool:
        """Return False for a module without parameters, which is cheap and may be a metric that adds up its calls."""
        kinds = {isinstance(each, nn.Parameter) for each in parameters}  # `functional_call` swaps in others
        if kinds != {True} or self._attributes.get(module, []) is None:
            return False
        # A checkpoint around the call would compute it again in the backward pass, and miss its tensors.
        return not internals.has_saved_tensors_hooks() and not internals.is_within_func_transform()

    def _find_output(
        self,
        module: nn.Module,
        parameters: list[nn.Parameter],
        arguments: Any,
        inputs: list[Any],
        compute: Callable[[], Any],
        records: dict[int, _Call],
        number: int,
    ) -> Any:
        call = records.pop(number, None)
        can_reuse = call is not None and self._can_reuse(module, call, inputs)
        if call is not None:
            self._count_miss(module, not can_reuse)
            self.has_recomputed |= self._is_real and not self._has_new_batch and not can_reuse
        mode = (module, module.training)
        if can_reuse and mode not in self._batches:
            can_reuse = False
            compute = partial(self._watch_state, module, compute)
        before = None if call is not None and can_reuse and call.draws is None else RandomState(self._device)
        if call is not None and can_reuse:
            count_batches(self._batches[mode])
            if call.draws is not None and before == call.draws[0]:
                call.draws[1].restore()
            output = call.original
            self.reused_seconds += call.seconds if self._is_real else 0.0
        else:
            call = None  # which frees its graph
            assert before is not None
            output, call = self._record(module, arguments, inputs, compute, before)
            if call is None:
                return output
        records[number] = call
        if self._is_real:
            call.original = call.state = None
            return output
        sources = [each for each in (*inputs, *parameters) if isinstance(each, Tensor) and each.requires_grad]
        copied = copy_value(call.output) if module in self._overwritten else call.output
        return make_stand_in(copied, sources, self._prepare_recomputation(compute, before))

    def _watch_state(self, module: nn.Module, compute: Callable[[], Any]) -> Any:
        """Make a call that memory could answer, and learn whether later ones may be left out."""
        if (module, module.training) in self._batches:  # a stand-in's backward pass makes it again
            return compute()
        state = ModuleState(module)
        output = compute()
        self._batches[module, module.training] = state.find_batches()
        if state.has_changed() and not self.ignores_state:
            self._attributes[module] = None
            self._causes[module] = "changes a counter or a buffer in each call"
        return output

    def _count_miss(self, module: nn.Module, is_miss: bool) -> None:
        """Note whether a call had to be made, and say so once that has cost the repeats some time."""
        if self._is_real or self._has_new_batch or self._misses.get(module) == _TOLD_MISSES:
            return
        self._misses[module] = self._misses.get(module, 0) + 1 if is_miss else 0
        if self._misses[module] == _TOLD_MISSES:
            name = type(module).__name__
            cause = self._causes.get(module, _OTHER_INPUTS)
            self._log(f"every iteration runs the forward pass of `{name}`, which gains less, since it {cause}")

    def _can_reuse(self, module: nn.Module, call: _Call, inputs: list[Any]) -> bool:
        if len(inputs) != len(call.inputs) or not all(map(are_equal, inputs, call.inputs)):
            self.has_other_inputs = True
            return False
        if _count_writes(list_leaves(call.output)) != call.writes:
            self._overwritten.add(module)
            return False
        if self._is_real:
            if call.state is None:
                return False
            objects, writes = _list_state(module)
            if writes != call.state[1] or not _are_same(objects, call.state[0]):
                return False
        return _are_same(self._read_attributes(module), call.attributes)

    def _read_attributes(self, module: nn.Module) -> list[Any]:
        return [vars(owner).get(name) for owner, name in self._attributes[module] or ()]

    def _record(
        self, module: nn.Module, arguments: Any, inputs: list[Any], compute: Callable[[], Any], before: RandomState
    ) -> tuple[Any, _Call | None]:
        """Make a call, and return its output and its record; None if the call does more than give an output."""
        copies = list(map(copy_leaf, inputs))
        writes = _count_writes(inputs)
        began = self.now()
        output = compute() if module in self._attributes else self._compute_with_care(module, compute)
        seconds = self.now() - began
        is_unchanged = writes == _count_writes(inputs) and sum(1 for _ in list_leaves(arguments)) == len(inputs)
        if not is_unchanged or self._attributes[module] is None:
            return output, None
        kept = map_tensors(lambda each: each.detach().requires_grad_(each.requires_grad), output)
        if module in self._overwritten:
            kept = copy_value(kept)
        after = RandomState(self._device)
        draws = None if after == before else (before, after)
        call = _Call(copies, kept, _count_writes(list_leaves(kept)), draws, self._read_attributes(module), seconds)
        # An input with a graph belongs to this iteration, and a later one builds another graph.
        if self._precedes_real and not list_differentiable(arguments):
            call.original = output
            call.state = _list_state(module)
        return output, call

    def _compute_with_care(self, module: nn.Module, compute: Callable[[], Any]) -> Any:
        """Make a call, and learn whether later ones may be left out."""
        effects = SideEffects(module)
        collectives = self._count_collectives()
        output = compute()
        self._attributes[module] = effects.find_attributes()
        cause = "leaves tensors outside its output, as a hook that collects activations does"
        if self._count_collectives() != collectives:
            self._attributes[module] = None
            self.has_collectives = True
            cause = "makes a collective call"
        if self._attributes[module] is None:
            self._causes[module] = cause
        return output

    def _prepare_recomputation(self, compute: Callable[[], Any], draws: RandomState | None) -> Callable[[], Any]:
        """Return a function that makes a call later, with the present random numbers and precision."""
        kind = self._device.type
        autocast = partial(torch.autocast, kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind))

        def compute_again() -> Any:
            with ExitStack() as stack:
                if draws is not None:
                    stack.callback(RandomState(self._device).restore)
                    draws.restore()
                stack.enter_context(autocast())
                return compute()

        return compute_again
