"""Computes the gradients of several people at once, by `torch.vmap`, which keeps each person's tensors apart.

Each person has a view of each trained parameter, so autograd gives each their own gradient, for any operator. Linear
layers, convolutions and embeddings have a faster way, in which all people share the weight.
"""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.nn import functional, grad

from quorate.core import torch_internals as internals
from quorate.loops.privacy.gradients.class_weights import ClassWeights
from quorate.loops.privacy.gradients.layers import Entries, Gradients, Products, Whole, join, widen
from quorate.loops.privacy.gradients.trace import Trace
from quorate.loops.privacy.gradients.trees import Path
from quorate.training.call_mode import find_tensors

_READS = frozenset([Tensor.__bool__, Tensor.__int__, Tensor.__index__, Tensor.__float__, Tensor.item, Tensor.tolist])
_CONVOLUTIONS = {functional.conv1d: 1, functional.conv2d: 2, functional.conv3d: 3}
_OF_CONVOLUTION = ("input", "weight", "bias", "stride", "padding", "dilation", "groups")
_OF_ATTENTION = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal")
_OF_EMBEDDING = ("input", "weight", "padding_idx", "max_norm", "norm_type", "scale_grad_by_freq", "sparse")


class Computed(NamedTuple):
    """The losses (c,) of some people, their class weights (c,), and their gradients by the parameter's number."""

    losses: Tensor
    weights: Tensor
    gradients: dict[int, Gradients]


class Diverged(Exception):
    """A module has read a value in which the people differ; `labels` (c,) are equal for those that agree."""

    def __init__(self, labels: Tensor) -> None:
        self.labels = labels


class _Tap(NamedTuple):
    """A layer's output, and a function that turns its gradient into those of the layer's parameters."""

    edge: GradientEdge
    convert: Callable[[Tensor], list[tuple[int, Gradients]]]


class _PeopleMode(ClassWeights):
    """Gives each person their own parameters within `torch.vmap`.

    Args:
        shared: Stand-ins of the trained parameters, whose gradients nobody asks for.
    """

    def __init__(self, trained: Sequence[Tensor], shared: Sequence[Tensor], people: int, rows: int) -> None:
        super().__init__(rows)
        self._numbers = {id(each): number for number, each in enumerate(trained) if each.requires_grad}
        self._shared = shared
        self._people = people
        self.level = 0
        self.views: Sequence[Tensor] = ()
        self.taps: list[_Tap] = []
        self.kept: dict[int, Tensor] | None = None
        """The results that the backward pass may need, by their storage, if their size is to be measured."""

    def call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """See `CallMode`."""
        if getattr(function, "__name__", "") == "__get__" and id(args[0]) not in self._numbers:
            return function(*args)
        if internals.has_saved_tensors_hooks() or internals.get_vmap_level() != self.level:
            raise RuntimeError("a checkpoint or an inner transform would run outside this `vmap`")
        if function in _READS:
            return self._read(function, args[0])
        result = None
        if torch.is_grad_enabled():
            if function is functional.linear:
                result = self._run_linear(*args, **named)
            elif function is functional.embedding:
                result = self._run_embedding(dict(zip(_OF_EMBEDDING, args, strict=False)) | dict(named))
            elif function in _CONVOLUTIONS:
                result = self._run_convolution(function, dict(zip(_OF_CONVOLUTION, args, strict=False)) | dict(named))
        if function is functional.scaled_dot_product_attention:
            result = self._run_attention(dict(zip(_OF_ATTENTION, args, strict=False)) | dict(named))
        if result is None:
            named = {name: self._substitute(each) for name, each in named.items()}
            result = super().call(function, self._substitute(args), named)
        for each in find_tensors(result) if self.kept is not None else ():
            whole = internals.unwrap_batched(each, self.level)[0]
            if self.kept is not None and whole.layout == torch.strided and whole.requires_grad:
                self.kept.setdefault(internals.get_storage_id(whole), whole)
        return result

    def has_gradient(self, tensor: Tensor) -> bool:
        """See `ClassWeights`."""
        return internals.unwrap_batched(tensor, self.level)[0].requires_grad

    def _substitute(self, value: Any) -> Any:
        if type(value) in (tuple, list):
            return type(value)(map(self._substitute, value))
        number = self._numbers.get(id(value))
        return value if number is None else self.views[number]

    def _unwrap(self, tensor: Tensor) -> Tensor:
        """Return the tensor (c, ...) with the value of each person."""
        whole, axis = internals.unwrap_batched(self._substitute(tensor), self.level)
        return whole.expand(self._people, *whole.shape) if axis is None else whole.movedim(axis, 0)

    def _read(self, function: Callable[..., Any], tensor: Tensor) -> Any:
        values = self._unwrap(tensor).detach()
        if not (values == values[:1]).all() and len(values) > 1:
            raise Diverged(values.reshape(len(values), -1).unique(dim=0, return_inverse=True)[1].cpu())
        return function(values[0])

    def _share(self, weight: Tensor, bias: Tensor | None) -> tuple[Any, ...] | None:
        """Return the numbers and the stand-ins of a layer's weight and bias; None unless the weight is trained."""
        numbers = [self._numbers.get(id(each)) for each in (weight, bias)]
        if numbers[0] is None or (bias is not None and numbers[1] is None):
            return None
        return (*numbers, *(None if each is None else self._shared[each] for each in numbers))

    def _tap(self, output: Tensor, shape: Sequence[int], convert: Any) -> Tensor:
        # A later change in place keeps the edge of a whole tensor in the graph, but not that of a view.
        output = output if internals.get_view_base(output) is None else output.clone()
        self.taps.append(_Tap(get_gradient_edge(output), convert))
        return internals.wrap_batched(output.view(*shape), self.level)

    def _run_linear(self, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor | None:
        if weight.dim() != 2 or (shared := self._share(weight, bias)) is None:
            return None
        of_weight, of_bias, *tensors = shared
        inputs = self._unwrap(input)
        flat = inputs.reshape(-1, inputs.shape[-1])
        kept = flat.detach()

        def convert(gradients: Tensor) -> list[tuple[int, Gradients]]:
            gradients = widen(gradients).reshape(self._people, -1, gradients.shape[-1])
            products = Products(widen(kept).reshape(self._people, -1, kept.shape[-1]), gradients)
            return [(of_weight, products)] + ([] if of_bias is None else [(of_bias, Whole(gradients.sum(1)))])

        return self._tap(functional.linear(flat, *tensors), (*inputs.shape[:-1], len(weight)), convert)

    def _run_embedding(self, options: dict[str, Any]) -> Tensor | None:
        shared = self._share(options["weight"], None)
        if shared is None or options.get("scale_grad_by_freq"):
            return None
        number, _, weight, _ = shared
        indices = self._unwrap(options["input"])
        flat = indices.reshape(self._people, -1).long().clone()
        padding = options.get("padding_idx")

        def convert(gradients: Tensor) -> list[tuple[int, Gradients]]:
            gradients = widen(gradients).reshape(*flat.shape, -1)
            if padding is not None:
                gradients = gradients.masked_fill((flat == padding % len(weight))[..., None], 0)
            return [(number, Entries(flat, gradients, len(weight)))]

        return self._tap(functional.embedding(flat.flatten(), weight), (*indices.shape, weight.shape[1]), convert)

    def _run_attention(self, options: dict[str, Any]) -> Tensor | None:
        """Put the people on the batch's axis, along which attention mixes nothing; `vmap` would loop over them."""
        rows = len(options["query"])
        tensors = {name: each for name, each in options.items() if isinstance(each, Tensor)}
        if any(each.dim() != 4 for each in tensors.values()):
            return None
        for name, each in tensors.items():
            options[name] = self._unwrap(each).expand(-1, rows, -1, -1, -1).flatten(0, 1)
        output = functional.scaled_dot_product_attention(**options)
        return internals.wrap_batched(output.unflatten(0, (self._people, rows)), self.level)

    def _run_convolution(self, function: Callable[..., Tensor], options: dict[str, Any]) -> Tensor | None:
        dimensions = _CONVOLUTIONS[function]
        input = options.pop("input")
        shared = self._share(options.pop("weight"), options.pop("bias", None))
        if shared is None or input.dim() != dimensions + 2 or isinstance(options.get("padding"), str):
            return None
        of_weight, of_bias, weight, bias = shared
        inputs = self._unwrap(input)
        people, rows = inputs.shape[:2]
        flat = inputs.flatten(0, 1)
        kept = flat.detach()
        find_gradient = partial(getattr(grad, f"conv{dimensions}d_weight"), **options)

        def to_channels(tensor: Tensor) -> Tensor:
            return widen(tensor).reshape(people, rows, *tensor.shape[1:]).transpose(0, 1).flatten(1, 2)

        def convert(gradients: Tensor) -> list[tuple[int, Gradients]]:
            shape = (people * len(weight), *weight.shape[1:])
            groups = people * options.get("groups", 1)  # so each person has channels of their own
            whole = find_gradient(to_channels(kept), shape, to_channels(gradients), groups=groups)
            found: list[tuple[int, Gradients]] = [(of_weight, Whole(whole.reshape(people, -1)))]
            if of_bias is not None:
                found.append((of_bias, Whole(widen(gradients).reshape(people, rows, len(weight), -1).sum((1, 3)))))
            return found

        output = function(flat, weight, bias, **options)
        return self._tap(output, (people, rows, *output.shape[1:]), convert)


class Together:
    """Runs a trace for several people at once, if `torch.vmap` can."""

    def __init__(self, trace: Trace, trained: Sequence[Tensor]) -> None:
        self._trace = trace
        self._trained = trained
        self.entries: int | None = None
        """About the numbers that one person of the first call has needed in memory."""

    def compute(self, batches: Mapping[Path, Tensor], people: int, rows: int) -> Computed:
        """Return the gradients of some people, given their batches' tensors (c, ...), and the rows of each."""
        trained = self._trained
        shared = [each.detach().requires_grad_() for each in trained]
        views = [each.detach().expand(people, *each.shape).requires_grad_() for each in trained]
        mode = _PeopleMode(trained, shared, people, rows)
        mode.kept = {} if self.entries is None else None

        def run(batch: dict[Path, Tensor], own: list[Tensor]) -> tuple[Tensor, Tensor]:
            mode.level = internals.get_vmap_level()
            mode.views = own
            with mode:
                loss = self._trace.run(batch)
            return loss, loss.new_ones(()) if mode.own is None else mode.own.detach()

        with warnings.catch_warnings(), torch.enable_grad():
            warnings.filterwarnings("ignore", "There is a performance drop")
            losses, weights = torch.vmap(run, randomness="different")(dict(batches), views)
            missed = [each for each in trained if each.requires_grad]
            wanted: list[Any] = [*missed, *views, *(each.edge for each in mode.taps)]
            found = list(torch.autograd.grad(losses.sum(), wanted, allow_unused=True))
        if any(each is not None for each in found[: len(missed)]):
            raise RuntimeError("a call that no mode sees, as in TorchScript, has used a shared parameter")
        parts: dict[int, list[Gradients]] = defaultdict(list)
        for tap in reversed(mode.taps):
            if (gradients := found.pop()) is not None:
                for number, part in tap.convert(gradients):
                    parts[number].append(part)
        for number, each in enumerate(found[len(missed) :]):
            if each is not None:
                parts[number].append(Whole(widen(each.to_dense()).reshape(people, -1)))
        joined = {number: join(each) for number, each in parts.items()}
        if mode.kept is not None:
            wholes = sum(each.gradients.shape[1] for each in joined.values() if isinstance(each, Whole))
            self.entries = sum(each.numel() for each in mode.kept.values()) + 2 * wholes
        return Computed(losses.detach(), weights, joined)
