"""The normaliser of a loss: the denominator of its mean, such as the number of labels that are not ignored.

The loss of a whole batch is the mean of the losses of its parts, each weighted by its normaliser. A part whose
normaliser is 0 counts for nothing, although its loss is NaN.

Any loss may declare its normaliser as an attribute:

    loss.normalizer = lambda y: float((y != PAD).sum())
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

from torch import Tensor, nn
from torch.nn import functional

IGNORED = -100
"""The label that torch and transformers ignore by default."""

FUNCTIONS: Mapping[type[nn.Module], Callable[..., Tensor]] = {
    nn.CrossEntropyLoss: functional.cross_entropy,
    nn.NLLLoss: functional.nll_loss,
    nn.BCELoss: functional.binary_cross_entropy,
    nn.BCEWithLogitsLoss: functional.binary_cross_entropy_with_logits,
    nn.MSELoss: functional.mse_loss,
    nn.L1Loss: functional.l1_loss,
    nn.SmoothL1Loss: functional.smooth_l1_loss,
    nn.HuberLoss: functional.huber_loss,
    nn.KLDivLoss: functional.kl_div,
    nn.PoissonNLLLoss: functional.poisson_nll_loss,
    nn.SoftMarginLoss: functional.soft_margin_loss,
    nn.HingeEmbeddingLoss: functional.hinge_embedding_loss,
    nn.MultiMarginLoss: functional.multi_margin_loss,
    nn.MultiLabelMarginLoss: functional.multilabel_margin_loss,
    nn.MultiLabelSoftMarginLoss: functional.multilabel_soft_margin_loss,
}
"""Torch's losses of the form (output, target), as modules and as functions."""
_OF_ROWS = (functional.multilabel_margin_loss, functional.multilabel_soft_margin_loss)


def compute_normalizer(loss: Callable[..., Any], y: Any, model: nn.Module | None = None) -> float | None:
    """Return the denominator of a loss's mean for a batch of targets; None if the targets alone don't determine it.

    Args:
        loss: a loss module or function of torch, a `partial` of one, or a loss with the attribute `normalizer`.
        model: the model, if it computes the loss itself; only the losses of transformers models are recognized.
    """
    if (declared := getattr(loss, "normalizer", None)) is not None:
        return float(declared(y))
    if not isinstance(y, Tensor):
        return None
    if (known := unwrap_loss(loss)) is not None:
        return count_terms(known[0], y, known[1])
    return None if model is None else _count_labels(model, y)


def is_sum(loss: Callable[..., Any]) -> bool:
    """Return whether a loss is a torch loss with `reduction="sum"`, so that the losses of sub-batches add up."""
    known = unwrap_loss(loss)
    return known is not None and resolve_reduction(known[1]) == "sum"


def unwrap_loss(loss: Callable[..., Any]) -> tuple[Callable[..., Tensor], Mapping[str, Any]] | None:
    """Return torch's function that computes a loss, and its keyword arguments; None for any other loss."""
    if isinstance(loss, partial):
        inner = None if loss.args else unwrap_loss(loss.func)
        return None if inner is None else (inner[0], {**inner[1], **loss.keywords})
    if isinstance(loss, nn.Module):
        function = FUNCTIONS.get(type(loss))
        if function is None:
            return None
        return function, {name: getattr(loss, name) for name in argument_names(function) if hasattr(loss, name)}
    return (loss, {}) if any(loss is each for each in FUNCTIONS.values()) else None


@cache
def argument_names(function: Callable[..., Any]) -> tuple[str, ...]:
    """Return the names of a function's arguments."""
    return tuple(inspect.signature(function).parameters)


def resolve_reduction(options: Mapping[str, Any]) -> str:
    """Return the reduction that a torch loss's keyword arguments select, including the deprecated arguments."""
    average, reduce = options.get("size_average"), options.get("reduce")
    if average is None and reduce is None:
        return str(options.get("reduction", "mean"))
    return "none" if reduce is False else "sum" if average is False else "mean"


def count_terms(function: Callable[..., Tensor], target: Tensor, options: Mapping[str, Any]) -> float | None:
    """Return the denominator of one of torch's loss functions; None if its reduction is not a mean."""
    reduction, weight = resolve_reduction(options), options.get("weight")
    if reduction == "batchmean":
        return float(len(target)) if target.dim() else 1.0
    if reduction != "mean":
        return None
    if function in (functional.cross_entropy, functional.nll_loss):
        if target.is_floating_point():  # probabilities (n, classes, ...): class weights are not in the denominator
            return float(target.numel() // target.shape[min(1, target.dim() - 1)])
        kept = target != options.get("ignore_index", IGNORED)
        return float(
            kept.sum() if weight is None else weight.to(target.device)[target[kept].long()].cpu().double().sum()
        )
    if function in (functional.mse_loss, functional.l1_loss) and weight is not None:
        return float(weight.double().sum())
    return float(target.numel() // target.shape[-1] if function in _OF_ROWS else target.numel())


def _count_labels(model: nn.Module, y: Tensor) -> float | None:
    """Count the labels that enter a transformers model's loss, as the transformers `Trainer` does."""
    inner = next((each for each in model.modules() if hasattr(each, "loss_type") and hasattr(each, "config")), None)
    if inner is None or y.is_floating_point():
        return None
    is_causal = inner.loss_type == "ForCausalLM" or type(inner).__name__.endswith("LMHeadModel")
    if y.dim() > 1 and not getattr(inner.config, "is_encoder_decoder", False):
        from transformers.loss.loss_utils import LOSS_MAPPING, ForCausalLMLoss

        if is_causal or LOSS_MAPPING.get(inner.loss_type) is ForCausalLMLoss:
            y = y[..., 1:]
    return float((y != IGNORED).sum())
