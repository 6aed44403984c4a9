"""Find the terms of a loss, and the denominator of each, by observing the loss on two small batches.

A term is a reduction in which the loss is linear: the derivative with respect to it is the same for both batches. A
loss that is not a sum of such terms, such as a contrastive loss or the root of a mean, can't be computed from
sub-batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Flag, auto
from functools import partial
from math import isclose
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.weak import WeakIdKeyDictionary

from quorate.core.normalizer import IGNORED, compute_normalizer, count_terms, resolve_reduction, unwrap_loss
from quorate.training.call_mode import find_tensors
from quorate.training.losses.reductions import OF_CLASSES, SUMS, Reduction, ReductionMode, Site

_COUNTING = SUMS | {torch.count_nonzero, Tensor.count_nonzero}
_TO_NUMBERS = frozenset([Tensor.item, Tensor.__int__, Tensor.__float__, Tensor.tolist])
_MASKING = frozenset(
    [torch.where, Tensor.where, torch.masked_fill, Tensor.masked_fill, Tensor.masked_fill_, Tensor.__setitem__]
)
_SELECTING = frozenset([torch.masked_select, Tensor.masked_select, torch.nonzero, Tensor.nonzero])


@dataclass(frozen=True)
class Term:
    """An additive term of a loss: a sum or a mean over samples.

    Args:
        site: The code location of the term's reduction; None if the term is the whole loss.
        is_sum: whether the term is a sum over the samples rather than a mean.
        count: a function from a batch's targets to the term's normaliser; None if that needs a forward pass.
        varies: whether the normaliser may differ between samples of the same shapes.
        ignored: the label that the term ignores, if it has class labels.
        of_outputs: whether the normaliser depends on the model's inputs or outputs.
    """

    site: Site | None
    is_sum: bool = False
    count: Callable[[Any], float | None] | None = None
    varies: bool = False
    ignored: int | None = None
    of_outputs: bool = False


def known_terms(loss: Callable[..., Any]) -> list[Term] | None:
    """Return the terms of a torch loss, or of a loss that declares its normaliser; None for any other loss."""
    count = partial(compute_normalizer, loss)
    if getattr(loss, "normalizer", None) is not None:
        return [Term(None, count=count, varies=True)]
    if (known := unwrap_loss(loss)) is None:
        return None
    function, options = known
    if resolve_reduction(options) in ("sum", "none"):
        return [Term(None, is_sum=True)] if resolve_reduction(options) == "sum" else []
    if function not in OF_CLASSES:
        return [Term(None, count=count)]
    is_weighted = options.get("weight") is not None
    return [Term(None, count=count, varies=is_weighted, ignored=options.get("ignore_index", IGNORED))]


class _From(Flag):
    """Flags for a tensor's provenance: whether it derives from inputs, targets, a sum or a mask."""

    NOTHING = 0
    INPUTS = auto()
    TARGETS = auto()
    SUM = auto()
    MASK = auto()


class _Origin(NamedTuple):
    """A tensor's provenance, plus the length of a dimension selected by a mask, and that mask's provenance."""

    values: _From = _From.NOTHING
    length: int = -1
    selection: _From = _From.NOTHING


@dataclass(frozen=True)
class _Seen:
    """A reduction recorded in a trial: its value, and the provenance of its operand, normaliser and target."""

    reduction: Reduction
    value: Tensor
    operand: _From
    count: _From
    target: _From


class Trial(ReductionMode):
    """An `Observer` that records the reductions in one batch's forward pass, and the provenance of its tensors."""

    def __init__(self, x: Any, y: Any, samples: int) -> None:
        """Begin an empty record of a batch's reductions, and tag the batch's tensors as inputs or targets."""
        super().__init__()
        self.y, self.samples = y, samples
        self.seen = dict[Site, _Seen]()
        self.slopes = dict[Site, float]()
        """The derivative of the loss with respect to each reduction that it depends on."""
        self.whole: Site | None = None
        """The reduction that is the loss itself."""
        self.may_branch = False
        """Whether other targets may give further terms, as after `if mask.any():`."""
        self._origins, self._numbers = WeakIdKeyDictionary(), list[tuple[float, _From]]()
        for tensor in find_tensors(x):
            self._origins[tensor] = _Origin(_From.INPUTS)
        for tensor in find_tensors(y):
            self._origins[tensor] = _Origin(_From.TARGETS)

    def _origin(self, value: Any) -> _Origin:
        """Return a tensor's recorded provenance; an empty one for unknown tensors and other values."""
        found: _Origin = self._origins.get(value, _Origin()) if isinstance(value, Tensor) else _Origin()
        return found

    def on_call(self, function: Callable[..., Any], arguments: Any, result: Any) -> None:
        """Propagate provenance from the arguments of a torch call to its result."""
        given = list(find_tensors(arguments))
        origins = [self._origin(each) for each in given]
        values = _From.NOTHING
        for origin in origins:
            values |= origin.values
        if not values:
            return
        if function in _TO_NUMBERS and _From.SUM in values and isinstance(result, int | float):
            self._numbers.append((result, values))
        self.may_branch |= function is Tensor.__bool__ and _From.TARGETS in values and _From.INPUTS not in values
        if function in _COUNTING:
            values |= _From.SUM
        if function in _MASKING:
            values |= _From.MASK
        masks = [each for each in given[1:] if each.dtype == torch.bool] if function is Tensor.__getitem__ else []
        for tensor in given[:1] if function is Tensor.__setitem__ else find_tensors(result):
            selected = next((each for each in origins if each.length in tensor.shape), _Origin())
            if masks:
                selected = _Origin(length=int(masks[0].sum()), selection=self._origin(masks[0]).values)
            elif function in _SELECTING or (function is torch.where and len(given) == 1):
                selected = _Origin(length=len(tensor), selection=origins[-1].values)
            self.may_branch |= selected.length == 0 and _From.TARGETS in selected.selection
            self._origins[tensor] = selected._replace(values=values)

    def on_reduction(self, reduction: Reduction, value: Tensor) -> Tensor:
        """Record a reduction with its provenance, and return a copy of its value."""
        operand, target = self._origin(reduction.operand), self._origin(reduction.options.get("target"))
        count = operand.selection
        if reduction.kind == "division":
            count = operand.values
            if not isinstance(reduction.operand, Tensor):
                near = (each for number, each in self._numbers if abs(max(number, 1) - max(reduction.count, 1)) < 1e-3)
                count = next(near, _From.NOTHING)
        elif (weight := reduction.options.get("weight")) is not None:
            count |= self._origin(weight).values
        self.seen[reduction.site] = _Seen(reduction, value, operand.values, count, target.values)
        return value.clone()  # which the loss may change in place

    def finish(self, loss: Any, output: Any) -> Any:
        """Record the derivative of the loss with respect to each reduction, and return the loss unchanged."""
        if not isinstance(loss, Tensor) or loss.dim() or not loss.requires_grad or not self.seen:
            return loss
        values = [each.value for each in self.seen.values()]
        slopes = torch.autograd.grad(loss, values, allow_unused=True, retain_graph=True)
        self.slopes = {site: float(each) for site, each in zip(self.seen, slopes, strict=True) if each is not None}
        if loss.grad_fn is not None and loss.grad_fn.name().startswith("Clone"):
            before = loss.grad_fn.next_functions[0][0]
            self.whole = next((site for site, each in self.seen.items() if each.value.grad_fn is before), None)
        return loss


def observed_terms(first: Trial, second: Trial) -> list[Term]:
    """Return the terms of a loss from trials on batches of different sizes."""
    terms, inner = list[Term](), set[Any]()
    for site in reversed(first.slopes):  # a mean comes before the sum that it divides
        one, other = first.seen[site], second.seen.get(site)
        is_linear = site in second.slopes and isclose(first.slopes[site], second.slopes[site], rel_tol=1e-6)
        if other is None or not is_linear or one.value.grad_fn in inner:
            continue
        if (term := _classify(first, second, site)) is not None:
            is_whole = first.whole == second.whole == site and (term.is_sum or term.count is not None)
            terms.append(replace(term, site=None) if is_whole else term)
            inner |= _nodes_before(one.value)
    return terms[::-1]


def _classify(first: Trial, second: Trial, site: Site) -> Term | None:
    """Describe a reduction as a `Term`; return None if it is only a constant factor or a penalty on parameters."""
    one, other = first.seen[site], second.seen[site]
    reduction, counts = one.reduction, (one.reduction.count, other.reduction.count)
    if reduction.kind == "division":
        is_count = _From.SUM in one.count if one.count else counts[0] != counts[1]
        if not is_count:
            return None
    elif not one.operand | one.target:
        return None
    elif (
        reduction.function not in OF_CLASSES
        and not one.count
        and reduction.operand.shape == other.reduction.operand.shape
    ):
        return None  # its operand has no dimension of samples: it may hold several losses
    if reduction.kind == "sum":
        return Term(site, is_sum=True)
    varies = bool(one.count) or not isclose(counts[0] / first.samples, counts[1] / second.samples)
    of_outputs = _From.INPUTS in one.count
    if reduction.function not in OF_CLASSES or reduction.options["target"].is_floating_point():
        return Term(site, varies=varies, of_outputs=of_outputs)
    options: dict[str, Any] = {name: reduction.options.get(name) for name in ("weight", "ignore_index")}
    ignored, varies = options["ignore_index"], varies or options["weight"] is not None
    if not one.count and one.target == _From.TARGETS:
        for labels in _label_transforms(ignored):
            if all(_are_labels(labels, trial, site) for trial in (first, second)):
                count = partial(_count_labels, reduction.function, labels, options)
                return Term(site, count=count, varies=varies, ignored=ignored)
    # The labels are computed, so that the data don't tell whether any is ignored.
    targets = [each.reduction.options["target"] for each in (one, other)]
    may_ignore = ignored != IGNORED or _From.MASK in one.target
    varies = varies or may_ignore or any(bool((each == ignored).any()) for each in targets)
    return Term(site, varies=varies, ignored=ignored, of_outputs=of_outputs or (varies and _From.INPUTS in one.target))


def _label_transforms(ignored: int) -> Iterator[Callable[[Tensor], Tensor]]:
    """Yield the usual functions from targets to labels: identity, and the shifts of causal language models."""
    yield lambda y: y
    yield lambda y: y[..., 1:]
    yield lambda y: functional.pad(y[..., 1:], (0, 1), value=ignored)


def _are_labels(labels: Callable[[Tensor], Tensor], trial: Trial, site: Site) -> bool:
    """Return whether transforming a trial's targets gives exactly the labels of the loss call at `site`."""
    if not isinstance(trial.y, Tensor):
        return False
    target = trial.seen[site].reduction.options["target"]
    return torch.equal(labels(trial.y).reshape(-1).to(target), target.reshape(-1))


def _count_labels(
    function: Callable[..., Any], labels: Callable[[Tensor], Tensor], options: dict[str, Any], y: Tensor
) -> float | None:
    """Return the denominator of a classification loss for targets `y`, after transforming them to labels."""
    return count_terms(function, labels(y).long(), options)


def _nodes_before(value: Tensor) -> set[Any]:
    """Return all autograd nodes upstream of a value."""
    found, waiting = set[Any](), [value.grad_fn]
    while waiting:
        node = waiting.pop()
        following: Sequence[Any] = [] if node is None else [each for each, _ in node.next_functions]
        waiting += [each for each in following if each not in found]
        found.update(following)
    return found
