"""Placeholders for tensors, which record what a forward pass does to them, and hold no data.

The same model can be written in many ways, so a placeholder keeps only what all spellings have in common: the layers
that it comes from, and the activations, dropout and pooling since. An activation is known by its values on a fixed
probe, so `x * x.sigmoid()` is a SiLU. After any call that is not understood, nothing is claimed.

No number of the script is recorded, except the rate of dropout and the slope of an activation. A script may have
computed any other number from its data.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial, partialmethod
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.torch_internals import DisableTorchFunction, tree_leaves

ACTIVATION, DROPOUT, POOLING = "activation", "dropout", "pooling"
UNNAMED = "another function"
_TOLERANCE = 3e-4  # of a function's range; the approximations of GELU count as GELU
_MOST_CALLS = 200_000
_ARITHMETIC = {"add", "radd", "sub", "rsub", "mul", "rmul", "div", "truediv", "neg"}
_THRESHOLDS = {"clamp", "clamp_min", "clamp_max", "clip", "gt", "ge", "lt", "le", "maximum", "minimum"}
_NAMED = (
    "relu relu6 gelu silu tanh sigmoid softplus mish selu hardtanh hardswish hardsigmoid softsign logsigmoid tanhshrink"
)
_OF_TORCH = "sin cos abs square"
_OTHERS = "leaky_relu elu celu log_sigmoid erf exp expm1 log log1p pow where"
_ELEMENTWISE = {*_ARITHMETIC, *_THRESHOLDS, *_NAMED.split(), *_OF_TORCH.split(), *_OTHERS.split()}
_REARRANGES = re.compile(
    "(view|reshape|type)(_as)?|(un)?(flatten|squeeze)|permute|transpose|contiguous|clone|getitem|chunk|split|unbind"
    "|cat|concat|stack|to|float|double|half|bfloat16|cpu|cuda"
)
_POOLS = {
    "max pooling": re.compile(r"(adaptive_)?max_pool\dd|amax"),
    "average pooling": re.compile(r"(adaptive_)?avg_pool\dd|mean|sum"),
}
_LAYERS = re.compile(r"linear|matmul|embedding|conv(_transpose)?\dd|(layer|group|batch|rms)_norm")
_PROPERTIES = {"shape", "ndim", "dtype", "device", "is_cuda", "requires_grad"}
_OPERATORS = "add radd sub rsub mul rmul truediv rtruediv floordiv mod pow rpow matmul neg abs invert and or getitem"


class Undescribable(BaseException):
    """Ends a forward pass that placeholders can't follow; the script's `except Exception` must not catch it."""


class Flow(NamedTuple):
    """What is known of a tensor.

    Args:
        sources: The layers whose outputs it is made of; "" stands for the model's input. A constant has none.
        functions: Those since these layers, each with its kind.
    """

    sources: frozenset[str] = frozenset()
    functions: frozenset[tuple[str, str]] = frozenset()
    is_known: bool = True

    def add(self, kind: str, name: str) -> Flow:
        """Return the flow after a function."""
        return self._replace(functions=self.functions | {(kind, name)})

    def merge(self, other: Flow) -> Flow:
        """Return the flow of a tensor that is made of two."""
        return Flow(self.sources | other.sources, self.functions | other.functions, self.is_known and other.is_known)


UNKNOWN = Flow(is_known=False)


def _make_probe() -> Tensor:
    return torch.linspace(-8, 8, 65, dtype=torch.float64, device="cpu")


def _fits(values: Tensor, candidate: Tensor) -> bool:
    """Return whether two functions (k,) are equal but for a factor and an offset, which may follow from the data."""
    values = values - values.mean()
    candidate = candidate - candidate.mean()
    error = values - candidate * (values @ candidate) / (candidate @ candidate)
    return bool(error.abs().max() <= _TOLERANCE * (values.max() - values.min()))


def name_function(values: Tensor) -> str:
    """Return the name of an elementwise function, given its values on the probe; "" if it is linear."""
    probe = _make_probe()
    if _fits(values, probe):
        return ""
    for library, names in ((functional, _NAMED), (torch, _OF_TORCH)):
        for name in names.split():
            if _fits(values, getattr(library, name)(probe)):
                return name
    lowest, middle, highest = values[:: len(probe) // 2]
    slope = float((middle - lowest) / (highest - middle))
    if _fits(values, functional.leaky_relu(probe, slope)):
        return f"leaky_relu({slope:.2g})"
    alpha = slope * float(probe[-1])
    if _fits(values, functional.elu(probe, alpha)):
        return f"elu({alpha:.2g})"
    return UNNAMED


class Placeholder:
    """An elementwise function of a tensor whose flow is known.

    Args:
        origin: The flow of that tensor; two placeholders are functions of the same tensor if they share this object.
        values: Those of the function on the probe; None for the identity.
    """

    def __init__(self, recorder: Recorder, origin: Flow, values: Tensor | None = None) -> None:
        self.recorder = recorder
        self.origin = origin
        self.on_probe = values

    def find_flow(self) -> Flow:
        """Return the flow with the function."""
        name = "" if self.on_probe is None else name_function(self.on_probe.double())
        return self.origin.add(ACTIVATION, name) if name else self.origin

    @classmethod
    def __torch_function__(cls, *_: Any, **__: Any) -> Any:
        """Let PyTorch accept a placeholder as a tensor; the `Recorder` takes the call."""
        raise Undescribable

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return self.recorder.record(name, getattr(Tensor, name, None), (self, *args), kwargs)

    def __getattr__(self, name: str) -> Any:
        if name in _PROPERTIES:
            return Placeholder(self.recorder, Flow())
        if name.startswith("_") or not callable(getattr(Tensor, name, None)):
            raise AttributeError(name)
        return partial(self._call, name)

    def __setitem__(self, *_: Any) -> None:
        self.origin = UNKNOWN

    def __bool__(self) -> bool:
        frame = sys._getframe(1)
        return self.recorder.decide((frame.f_code, frame.f_lasti))

    def __len__(self) -> int:
        return 2

    def __iter__(self) -> Iterator[Any]:
        """Yield as many parts as an assignment such as `q, k, v = ...` expects."""
        frame = sys._getframe(1)
        operation, count = frame.f_code.co_code[frame.f_lasti : frame.f_lasti + 2]
        if dis.opname[operation] != "UNPACK_SEQUENCE":
            raise TypeError("the length of a placeholder is unknown")
        return iter([self._call("__getitem__", each) for each in range(count)])

    __hash__ = object.__hash__


for _name in (*_OPERATORS.split(), "gt", "ge", "lt", "le", "eq", "ne"):
    setattr(Placeholder, f"__{_name}__", partialmethod(Placeholder._call, f"__{_name}__"))


class Recorder(torch.overrides.TorchFunctionMode):
    """Takes all calls of PyTorch in this thread, so that none reads or changes a tensor, or draws a random number.

    Args:
        layer_names: By the id of each parameter, the name of its layer.
        choices: The outcome of some conditions on tensors, by their places in the code; it gets the further ones.
    """

    def __init__(self, layer_names: Mapping[int, str], choices: dict[Any, bool]) -> None:
        super().__init__()
        self._layer_names = layer_names
        self._choices = choices
        self._calls = 0
        self.inputs: dict[str, Flow] = {}
        """By the name of each layer that was called, all that it has got."""

    def __torch_function__(
        self, function: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        name = getattr(function, "__name__", "")
        kwargs = kwargs or {}
        if name == "__get__":
            name = function.__self__.__name__
        if name.startswith("_") and not _list_operands(args, kwargs):  # a switch, as that of `torch.no_grad`
            return function(*args, **kwargs)
        return self.record(name, function, args, kwargs)

    def decide(self, place: Any) -> bool:
        """Return the outcome of a condition."""
        self._count_call()
        return self._choices.setdefault(place, True)

    def _count_call(self) -> None:
        self._calls += 1
        if self._calls > _MOST_CALLS:  # a loop whose condition is a tensor
            raise Undescribable

    def find_flow(self, value: Any) -> Flow:
        """Return the common flow of all placeholders in a value."""
        flow = Flow()
        with DisableTorchFunction():
            for each in tree_leaves(value):
                if isinstance(each, Placeholder):
                    flow = flow.merge(each.find_flow())
        return flow

    def call_layer(self, name: str, inputs: Any) -> Placeholder:
        """Note what a layer gets, and return its output."""
        self.inputs[name] = self.inputs.get(name, Flow()).merge(self.find_flow(inputs))
        return Placeholder(self, Flow(frozenset([name])))

    def record(self, name: str, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Placeholder:
        """Return the result of a call."""
        self._count_call()
        with DisableTorchFunction():
            result = self._compute(name.strip("_"), function, args, kwargs)
        is_in_place = kwargs.get("inplace") is True or (name.endswith("_") and not name.endswith("__"))
        if is_in_place and args and isinstance(args[0], Placeholder):
            args[0].origin = result.origin
            args[0].on_probe = result.on_probe
        return result

    def _compute(self, name: str, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Placeholder:
        operands = _list_operands(args, kwargs)
        weights = [each for each in operands if id(each) in self._layer_names]
        if weights and _LAYERS.fullmatch(name):
            return self.call_layer(self._layer_names[id(weights[0])], operands)
        if name in _ELEMENTWISE and (result := self._apply_to_probe(name, function, args, kwargs)) is not None:
            return result
        # A new object, since the result is no elementwise function of an operand.
        return Placeholder(self, Flow(*self._follow(name, operands, kwargs)))

    def _apply_to_probe(
        self, name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Placeholder | None:
        """Return the result of an elementwise function of one tensor; None if it has several."""
        operands = _list_operands(args, kwargs)
        first = operands[0] if operands else None
        if not isinstance(first, Placeholder) or not first.origin.sources:
            return None
        if not all(isinstance(each, Placeholder) and each.origin is first.origin for each in operands):
            return None
        numbers = [each for each in (*args, *kwargs.values()) if isinstance(each, int | float)]
        if name in _THRESHOLDS and any(numbers):  # the function's name would show where the threshold lies
            return None
        values = function(*map(_read_probe, args), **{key: _read_probe(each) for key, each in kwargs.items()})
        return Placeholder(self, first.origin, values)

    def _follow(self, name: str, operands: Sequence[Any], kwargs: Mapping[str, Any]) -> Flow:
        """Return the flow after a call that is no elementwise function of one tensor."""
        flows = [self.find_flow(each) for each in operands]
        variables = [each for each in flows if each.sources or not each.is_known]
        if not variables or name in ("size", "dim", "numel"):
            return Flow()
        flow = self.find_flow(operands[0] if name in ("view_as", "reshape_as", "type_as", "to") else operands)
        if len(variables) == 1 and name in _ARITHMETIC and flow == flows[0]:
            return flow
        # Several tensors and an unnamed function may be a softmax or a normalisation that is written by hand.
        is_sum = name in ("add", "radd", "sub", "rsub", "mul", "rmul") and (ACTIVATION, UNNAMED) not in flow.functions
        if is_sum or _REARRANGES.fullmatch(name):
            return flow
        if name in ("softmax", "log_softmax"):
            return flow.add(ACTIVATION, name)
        if "dropout" in name and isinstance(kwargs.get("p"), int | float):
            return flow.add(DROPOUT, f"{kwargs['p']:.3g}") if kwargs.get("training") else flow
        for pooling, names in _POOLS.items():
            if names.fullmatch(name):
                return flow.add(POOLING, pooling)
        return UNKNOWN


def _list_operands(args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
    return [each for each in tree_leaves([list(args), dict(kwargs)]) if isinstance(each, Tensor | Placeholder)]


def _read_probe(value: Any) -> Any:
    if not isinstance(value, Placeholder):
        return value
    return _make_probe() if value.on_probe is None else value.on_probe.clone()
