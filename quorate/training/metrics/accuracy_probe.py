"""Infer from a task's loss how its accuracy must be computed.

Shapes alone don't tell whether outputs are logits or probabilities, which label is ignored, or whether labels are
shifted. The loss does: `resolve_accuracy` applies it to one batch, and records what it passes to torch's losses.

With `cross_entropy` and `nll_loss`, the largest score is the prediction. Scores above 0 are positive with
`binary_cross_entropy_with_logits` or the labels -1 and 1, and scores above 0.5 with `binary_cross_entropy`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.normalizer import IGNORED, resolve_reduction, unwrap_loss
from quorate.core.prng import Rand
from quorate.tasks import Data, Task, accuracy, class_dimension, logits, own_loss
from quorate.tasks.data import to_device
from quorate.training.gradient import Objective, apply
from quorate.training.losses.loss_calls import LossCall, LossCalls
from quorate.training.metrics.accuracy import OF_CLASSES, THRESHOLDS, Accuracy, find_counted_terms, select_class_calls
from quorate.training.metrics.joined_outputs import on_cpu
from quorate.training.trial_pass import isolate

_PROBED = 4  # samples to which the model is applied
_READ = 256  # samples whose targets are read, if they are not in memory
_SIGMOIDS = frozenset(["sigmoid", "sigmoid_", "expit", "log_sigmoid", "softplus"])


class _NoAccuracy(Exception):
    """Raised with the reason why accuracy can't be computed for a task."""


def resolve_accuracy(task: Task, objective: Objective) -> Task:
    """Return the task with its `accuracy` metric adapted to its loss, or removed; a note on the task says which.

    Other metrics are unchanged, including a user's own metric of that name.

    Args:
        objective: the task's model and loss, possibly on the "meta" device; it is not modified.
    """
    names = [name for name, metric in task.metrics.items() if metric is accuracy]
    if not names or task.train.of_parties:  # a party can't apply the model, or even count the rows, by itself
        return task
    data = task.test if len(task.test) else task.train
    if data.absent or not len(data) or _is_default_cross_entropy(task, data):
        return task
    try:
        with isolate(objective):
            found, note = _probe(objective, data)
    except _NoAccuracy as reason:
        metrics = {name: metric for name, metric in task.metrics.items() if name not in names}
        return replace(task, metrics=metrics, notes=[*task.notes, f"accuracy is left out: {reason}"])
    except Exception:  # of the user's data, model or loss; the training or the evaluation reports it, with its place
        return task
    return replace(task, metrics={**task.metrics, **dict.fromkeys(names, found)}, notes=[*task.notes, note])


def _is_default_cross_entropy(task: Task, data: Data) -> bool:
    """Return whether the loss is torch's default cross-entropy or NLL on class indices, which needs no probing."""
    function, options = unwrap_loss(task.loss) or (None, {})
    if function not in (functional.cross_entropy, functional.nll_loss):
        return False
    return options.get("ignore_index", IGNORED) == IGNORED and not (data.in_memory and data.y.is_floating_point())


def _probe(objective: Objective, data: Data) -> tuple[Accuracy, str]:
    """Run the model and the loss on a few samples, and return the matching `Accuracy` and a note that describes it."""
    device = next((each.device for each in objective.parameters()), torch.device("cpu"))
    x, y = next(iter(data.batches(_PROBED)))
    if not isinstance(y, Tensor):
        raise _NoAccuracy("the targets are not a single tensor; name a metric of your own")
    objective.eval()
    try:
        with torch.no_grad(), LossCalls() as in_model:
            output = apply(objective.model, to_device(x, device), **objective.targets(to_device(y, device)))
    finally:
        objective.resume_training()
    if device.type == "meta":  # only the shape is known
        output = torch.rand(output.shape, dtype=output.dtype, generator=Rand(0).generator())
    output = on_cpu(output)
    in_loss = in_model
    if objective.loss is not own_loss:
        with torch.no_grad(), LossCalls() as in_loss:
            objective.loss(output, y)
    targets = _read_targets(data)
    if isinstance(x, Tensor) and y.is_floating_point() and x.dtype == y.dtype and torch.equal(x, y):
        raise _NoAccuracy("the targets are the inputs")
    calls = select_class_calls(in_loss.calls)
    if not calls:
        is_squashed = bool(in_model.names & _SIGMOIDS) and not in_loss.names & _SIGMOIDS
        found = _infer_from_shapes(objective, output, y, targets, in_loss.calls, is_squashed)
    elif objective.loss is own_loss:
        found = _match_own_loss(calls, output, y, targets)
    else:
        found = _follow_loss(objective.loss, calls, output, y, targets)
    per_sample = y[0].numel() == 1 or (found.threshold is None and y.dim() == 2 and y.is_floating_point())
    occurs = found.ignored is not None and any(bool((each == found.ignored).any()) for each in targets)
    return found, replace(found, ignored=found.ignored if occurs else None).describe(per_sample)


def _read_targets(data: Data) -> list[Tensor]:
    """Return all targets if they are in memory, else those of the first samples, in batches."""
    if data.in_memory:
        return [data.y]
    found, samples = list[Tensor](), 0
    for _, y in data.batches(_READ // 8):
        found.append(y)
        samples += len(y)
        if samples >= _READ:
            break
    return found


def _has_only(targets: Sequence[Tensor], *values: int) -> bool:
    """Return whether all targets contain only the given values."""
    return all(bool(torch.isin(each.double(), torch.tensor(values).double()).all()) for each in targets)


def _are_distributions(targets: Sequence[Tensor], dimension: int = 1) -> bool:
    """Return whether all targets are one-hot, or probabilities of several classes."""
    return all(
        each.dim() > 1
        and each.shape[dimension] > 1
        and bool((each >= 0).all())
        and bool(((each.double().sum(dim=dimension) - 1).abs() < 1e-2).all())
        for each in targets
    )


def _infer_rule(call: LossCall, targets: Sequence[Tensor]) -> Accuracy:
    """Return the `Accuracy` rule (threshold, class dimension, ignored label) implied by one call of a torch loss."""
    if call.function in OF_CLASSES:
        is_soft = call.target.shape == call.scores.shape
        dimension = -1 if call.function is functional.kl_div else 1
        return Accuracy(None, dimension, None if is_soft else call.options.get("ignore_index", IGNORED))
    if call.target.dim() == 2 and _are_distributions([call.target]) and _has_one_class_each(targets):
        return Accuracy()
    return Accuracy(THRESHOLDS[call.function])


def _has_one_class_each(targets: Sequence[Tensor]) -> bool:
    """Return whether the targets are single-label: class distributions, or one label per sample."""
    return _are_distributions(targets) or all(each.dim() == 1 for each in targets)


def _follow_loss(
    loss: Callable[[Any, Any], Tensor],
    calls: Sequence[LossCall],
    output: Any,
    y: Tensor,
    targets: Sequence[Tensor],
) -> Accuracy:
    """Infer the `Accuracy` for a loss function from the torch losses that it calls."""
    rules = {_infer_rule(call, targets) for call in calls}
    rule = _infer_rule(calls[0], targets)
    if unwrap_loss(loss) is not None:
        return rule
    labels = sum(call.target.numel() for call in calls)
    if len(rules) > 1 or (len(calls) > 1 and labels > y.numel()):
        # Auxiliary heads, or several terms for the same scores: the model's first output is its prediction.
        if (found := _match_rule_to_output(calls[0], rule, output, y)) is None:
            raise _NoAccuracy("the loss compares several outputs with labels; name a metric of your own")
        return found
    is_masked = False
    if len(calls) == 1 and resolve_reduction(calls[0].options) == "none":
        # A mask depends on the labels. A selection of the hardest terms does not, and is no reason to leave any out.
        counted = [find_counted_terms(loss, output, torch.full_like(y, each))[1] for each in _list_paddings(targets)]
        is_masked = any(bool(each.all()) for each in counted) and any(not each.any() for each in counted)
    return replace(rule, loss=loss, is_masked=is_masked)


def _list_paddings(targets: Sequence[Tensor]) -> list[float]:
    """Return the label values that might be padding: the three smallest and the largest."""
    labels = torch.cat([each.unique() for each in targets]).unique().tolist()
    return list(dict.fromkeys([*labels[:3], labels[-1]]))


def _is_ignored(loss: Callable[[Any, Any], Tensor], output: Any, y: Tensor, label: float) -> bool:
    """Return whether a loss ignores a label value, i.e. has zero gradient if all targets have that value."""
    if not isinstance(output, Tensor):
        return False
    scores = torch.rand(output.shape, dtype=output.dtype, generator=Rand(0).generator()).requires_grad_()
    with torch.enable_grad():
        value = loss(scores.clone(), torch.full_like(y, label))
        return not value.requires_grad or not torch.autograd.grad(value, scores)[0].nan_to_num(0.0).any()


def _match_own_loss(calls: Sequence[LossCall], output: Any, y: Tensor, targets: Sequence[Tensor]) -> Accuracy:
    """Infer the `Accuracy` for a model that computes its own loss, from the torch losses that it calls."""
    for each in calls:
        call = each._replace(scores=each.scores.cpu(), target=each.target.cpu())
        if resolve_reduction(call.options) == "none" and y.dim() > 1:
            raise _NoAccuracy("the model may mask some labels in its loss; name a metric of your own")
        if (found := _match_rule_to_output(call, _infer_rule(call, targets), output, y)) is not None:
            return found
    raise _NoAccuracy(
        "the model's loss is not computed directly from its `logits` and the labels; name a metric of your own"
    )


def _match_rule_to_output(call: LossCall, rule: Accuracy, output: Any, y: Tensor) -> Accuracy | None:
    """Find an `Accuracy` on the model's output that reproduces a rule's predictions on a loss call; None if none."""
    expected = rule.predict(call.scores, call.target)
    thresholds = [None] if rule.threshold is None else [rule.threshold, 0.5 - rule.threshold]
    # The labels decide about the shift: a new model may predict the same class everywhere.
    shift = call.target.shape != call.scores.shape and call.target.flatten().tolist() != y.flatten().tolist()
    for threshold, dimension in product(thresholds, (-1, 1)):
        found = Accuracy(threshold, dimension, rule.ignored, shift)
        try:
            made = found.predict(output, y)
        except Exception:  # the shapes don't fit, or the output has no logits
            continue
        if all(torch.equal(one, other) for one, other in zip(made, expected, strict=True)):
            return found
    return None


def _infer_from_shapes(
    objective: Objective,
    output: Any,
    y: Tensor,
    targets: Sequence[Tensor],
    calls: Sequence[LossCall],
    is_squashed: bool,
) -> Accuracy:
    """Infer the `Accuracy` from shapes and target values, for a loss that calls no torch classification loss.

    Args:
        calls: the recorded calls of other torch losses.
        is_squashed: whether the model applies a sigmoid, and the loss does not.
    """
    unknown = _NoAccuracy("the loss does not show how outputs map to labels; name a metric of your own")
    try:
        scores = logits(output)
    except Exception:
        raise unknown from None
    if any(call.function in (functional.hinge_embedding_loss, functional.multilabel_margin_loss) for call in calls):
        raise unknown
    if scores.numel() == y.numel():
        if scores.shape == y.shape and _are_distributions(targets):
            return Accuracy()
        if _has_only(targets, 0, 1):
            in_unit_range = bool(((scores >= 0) & (scores <= 1)).all())
            return Accuracy(0.5 if calls or (is_squashed and in_unit_range) else 0.0)
        if _has_only(targets, -1, 1):
            return Accuracy(0.0)
        raise _NoAccuracy("the targets are numbers, not classes")
    if y.is_floating_point():
        raise _NoAccuracy("the targets are numbers, not classes")
    dimension = class_dimension(scores, y)
    classes = scores.shape[dimension] if scores.dim() > 1 else 0
    if calls or objective.loss is own_loss or scores.numel() != classes * y.numel():
        raise unknown
    ignored = set(torch.cat([each[(each < 0) | (each >= classes)] for each in targets]).unique().tolist())
    ignored |= {each for each in _list_paddings(targets) if _is_ignored(objective.loss, output, y, each)}
    if len(ignored) > 1:
        raise unknown
    return Accuracy(None, dimension, ignored.pop() if ignored else IGNORED)
