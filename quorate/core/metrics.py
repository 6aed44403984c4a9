"""The direction of a metric, whether higher or lower values are better, and its bounds.

The direction comes from the first of these that gives one:

1. the user, as a mode: "min" or "max";
2. the metric's attribute `higher_is_better`, as in torchmetrics;
3. the metric's name, if it is a well-known one.

It is never assumed. Code that needs a direction calls `require_direction`, whose error asks for it.
A run's result holds the directions that its metrics declare as `higher_is_better`, which is the argument `declared`.
"""
# ruff: noqa: SIM905

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from math import inf, isnan
from typing import Any, Literal

from quorate.core.errors import RecipeError

MODES = ("auto", "min", "max")
"""The modes by which a user sets a metric's direction; "auto" infers it from the metric."""

_SHARES = frozenset(
    "accuracy acc auc auroc rocauc aucroc auprc aupr ap map f1 f2 fbeta fscore dice iou miou jaccard precision recall"
    " sensitivity specificity tpr tnr ppv npv ndcg mrr exactmatch hitrate".split()
)
_AT_MOST_ONE = frozenset("r2 rsquared mcc matthews kappa ssim pearson spearman explainedvariance".split())
_HIGHER = _SHARES | _AT_MOST_ONE | frozenset("bleu rouge rougel meteor psnr likelihood".split())
_NOT_NEGATIVE = frozenset(
    "error errors err mse rmse msle rmsle mae mape smape perplexity ppl brier wer cer eer ece fpr fnr fid"
    " crossentropy bce logloss bpc bpb epsilon seconds bytes steps".split()
)
_LOWER = _NOT_NEGATIVE | {"loss", "nll"}

_PHRASES = {
    "negative log likelihood": "nll",
    "neg log likelihood": "nll",
    "cross entropy": "crossentropy",
    "exact match": "exactmatch",
    "hit rate": "hitrate",
    "r squared": "rsquared",
    "explained variance": "explainedvariance",
    "io u": "iou",
}
_SUFFIX = re.compile(
    r"(top|at|class)?\d*|k|l|score|rate|coefficient|coef|corrcoef|correlation|index|metric|fn|roc|pr|percent|per"
    r"|mean|avg|average|macro|micro|weighted|test|val|valid|validation|train"
)
"""Words that may follow a well-known one without a change of direction, unlike "gap" in `accuracy_gap`."""
_REVERSING = frozenset(
    "neg negative negated minus inv inverse inverted reciprocal complement non not no without zero one 1 delta diff"
    " difference gap drop change gain decrease increase reduction improvement std var variance spread lost".split()
)
"""Words that may reverse the direction of a well-known word after them."""


def ask_for_direction(name: str, if_higher: str, if_lower: str) -> RecipeError:
    """Build the error for a metric whose direction is unknown, with the text to type for each direction."""
    return RecipeError(
        f"it is not known whether higher or lower values of the metric `{name}` are better",
        f"{if_higher} if higher is better, {if_lower} if lower is; or set the attribute `higher_is_better` of the"
        " metric's function to True or False",
    )


def higher_is_better(name: str, mode: str | None = None, declared: Mapping[str, bool] | None = None) -> bool | None:
    """Return whether higher values of a metric are better; None if that is unknown.

    Args:
        name: the metric's name.
        mode: the user's choice, "min" or "max"; "auto" or None if there is none.
        declared: directions that metrics declare, by name, as `read_directions` returns them.

    Raises:
        RecipeError: if the mode is none of `MODES`.
    """
    if mode is not None and mode not in MODES:
        raise RecipeError(f"the mode of a metric is `min` or `max`, got `{mode}`", "min if lower is better, else max")
    if mode in ("min", "max"):
        return mode == "max"
    if declared and name in declared:
        return declared[name]
    words = _split_words(name)
    if words[:1] == ["neg"]:  # scikit-learn's scorers, such as `neg_mean_squared_error`
        return True if _find_known_word(words[1:]) in _LOWER else None
    word = _find_known_word(words)
    return None if word is None else word in _HIGHER


def require_direction(
    name: str, mode: str | None = None, declared: Mapping[str, bool] | None = None, *, fix: str
) -> bool:
    """Return whether higher values of a metric are better; see `higher_is_better`.

    Args:
        fix: template of the caller's option for setting the mode, with `{}` for "min" or "max", such as "--mode {}".

    Raises:
        RecipeError: if the direction is unknown.
    """
    found = higher_is_better(name, mode, declared)
    if found is None:
        raise ask_for_direction(name, fix.format("max"), fix.format("min"))
    return found


def to_mode(higher: bool) -> Literal["min", "max"]:
    """Return "max" if higher is better, otherwise "min"."""
    return "max" if higher else "min"


def read_directions(metrics: Mapping[str, object]) -> dict[str, bool]:
    """Return the attribute `higher_is_better` of each metric that has it, by the metric's name."""
    found = {name: getattr(metric, "higher_is_better", None) for name, metric in metrics.items()}
    return {name: value for name, value in found.items() if isinstance(value, bool)}


def join_directions(stored: Iterable[object]) -> dict[str, bool]:
    """Merge the metric directions stored by several runs, dropping the metrics on which they disagree."""
    pairs = {
        (name, value)
        for each in stored
        if isinstance(each, Mapping)
        for name, value in each.items()
        if isinstance(value, bool)
    }
    return {name: value for name, value in pairs if (name, not value) not in pairs}


def bounds(name: str) -> tuple[float, float]:
    """Return the lowest and the highest value of a well-known metric; infinite where there is no known bound.

    Fractions such as accuracy are assumed to be in [0, 1]. A user's metric may be in percent, so check the values, too.
    """
    word = _find_known_word(_split_words(name))
    lowest = 0.0 if word in _SHARES or word in _NOT_NEGATIVE else -inf
    return lowest, 1.0 if word in _SHARES or word in _AT_MOST_ONE else inf


def is_better(value: float, other: float, higher: bool) -> bool:
    """Return whether a value is strictly better than another one. NaN never is, and every number is better than NaN.

    Args:
        higher: whether higher values are better.
    """
    return not isnan(value) and (isnan(other) or (value > other if higher else value < other))


def _split_words(name: str) -> list[str]:
    """Split a snake-case or camel-case name into lower-case words."""
    spaced = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", " ", name).lower()
    text = " ".join(["", *re.findall(r"[^\W_]+", spaced), ""])
    for phrase, word in _PHRASES.items():
        text = text.replace(f" {phrase} ", f" {word} ")
    return [each if each in _HIGHER else re.sub(r"(?<=[a-z]{3})\d+$", "", each) for each in text.split()]


def _find_known_word(words: list[str]) -> str | None:
    """Return the last word of a metric's name if it is a well-known metric and no other word reverses its direction."""
    while words and _SUFFIX.fullmatch(words[-1]):
        words = words[:-1]
    if not words or words[-1] not in _HIGHER | _LOWER:
        return None
    *before, last = words
    if before[-2:] == ["top", "1"]:
        before = before[:-2]
    opposite = _LOWER if last in _HIGHER else frozenset() if last == "loss" else _HIGHER  # `dice_loss` is a loss
    return None if (_REVERSING | opposite).intersection(before) else last


def _drop_class_metrics(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metrics for one line of text: without those by class, such as "f1 setosa" beside "f1"."""
    families = [name.partition(" ")[0] for name in metrics if " " in name]
    by_class = tuple(f"{name} " for name in metrics if families.count(name) > 2)
    return {name: value for name, value in metrics.items() if not name.startswith(by_class)}
