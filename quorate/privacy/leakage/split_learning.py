"""Attacks on split learning: what its server learns of inputs and labels from the batches that it serves.

A server that follows the protocol sees activations at the cut. If clients keep their labels, it sees the derivatives by
its own outputs, too; else it is given the labels.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.privacy.leakage import Finding
from quorate.privacy.leakage.activation_inversion import invert_activations
from quorate.privacy.leakage.comparison import pairwise_quality, quality_metric
from quorate.privacy.leakage.label_inference import cluster_labels, direction_scores, match_labels, norm_scores
from quorate.privacy.leakage.prior import Prior
from quorate.privacy.leakage.roc import area_under_curve

_SEARCHED = 32  # samples that a search is run for; a decoder takes all


@dataclass(frozen=True)
class CutView:
    """The tensors that a split-learning server sees at the cut, concatenated over several batches.

    Args:
        activations: (n, ...), outputs of the clients' first layers, as the server receives them.
        labels: (n, ...), if they are sent.
        outputs: (n, ...), outputs of the server's layers, which it sends back if the clients keep their labels.
        derivatives: (n, ...), derivatives of the loss with respect to these outputs.
    """

    activations: Tensor
    labels: Tensor | None = None
    outputs: Tensor | None = None
    derivatives: Tensor | None = None

    def first(self, count: int) -> CutView:
        """Return the view restricted to the first `count` samples."""
        parts = (self.activations, self.labels, self.outputs, self.derivatives)
        return CutView(*(None if part is None else part[:count] for part in parts))  # type: ignore[arg-type]


def score_reconstructions(
    attack: str, party: str, when: str, recovered: Tensor, true: Tensor, prior: Prior, most: int = 256
) -> list[Finding]:
    """Compare each recovered sample with its true sample, and return one finding per sample.

    The chance baseline is the mean, the median or another public sample, whichever is best.

    Args:
        when: label of the batches that the samples come from, e.g. "first batch".
        recovered: (m, ...), reconstructions of the first m samples, in the same order.
        true: (n, ...), the true samples.
        most: maximum number of samples to compare.
    """
    recovered = recovered[:most].to(true.dtype).nan_to_num().clamp(prior.low, prior.high)
    true = true[: len(recovered)]
    median = prior.x.flatten(1).median(0).values.view(1, *prior.mean.shape)
    guesses = [pairwise_quality(each.to(true.dtype), true, prior)[0] for each in (prior.mean.unsqueeze(0), median)]
    others = prior.x[torch.arange(len(true)) % len(prior.x)]
    guesses.append(
        torch.cat([pairwise_quality(each[None], own[None], prior)[0] for each, own in zip(others, true, strict=True)])
    )
    guessed = max(guesses, key=lambda each: float(each.mean()))
    what = "an image" if prior.picture else "a row"
    return [
        Finding(
            attack,
            party,
            f"{what} of the {when}",
            quality_metric(prior),
            float(pairwise_quality(recovered[row : row + 1], true[row : row + 1], prior)),
            float(guessed[row]),
            samples=(recovered[row : row + 1], true[row : row + 1]),
        )
        for row in range(len(true))
    ]


def run_inversion_attacks(
    view: CutView,
    layers: Callable[[Tensor], Tensor],
    decode: Callable[[Tensor], Tensor],
    true: Tensor,
    prior: Prior,
    when: str,
    steps: int,
    party: str = "server",
) -> list[Finding]:
    """Reconstruct inputs from activations with a decoder and with a total-variation search; return the findings.

    Args:
        layers: (n, ...) -> activations, the clients' first layers as far as the party knows them.
        decode: activations -> (n, ...), trained on these layers.
        true: (n, ...), the inputs.
        steps: number of search steps; 0 skips the search.
    """
    found = score_reconstructions("decoder", party, when, decode(view.activations), true, prior)
    if not steps:
        return found
    count, shape = min(_SEARCHED, len(true)), prior.x.shape[1:]
    form = prior.picture or shape

    def apply_layers(x: Tensor) -> Tensor:
        """Reshape images to the model's input shape, and apply the clients' layers."""
        return layers(x.reshape(-1, *shape))

    public = prior.x.reshape(-1, *form)
    recovered = invert_activations(apply_layers, view.activations[:count], public, steps=steps)
    return found + score_reconstructions(
        "search with total variation", party, when, recovered.view(-1, *shape), true, prior
    )


def run_label_attacks(
    view: CutView,
    true: Tensor,
    when: str,
    classes: int,
    derivative_of: Callable[[Tensor, Tensor], Tensor] | None = None,
    public: Tensor | None = None,
) -> list[Finding]:
    """Run the label inference attacks and return their findings, or report that labels are sent in the clear.

    The adversary is assumed to know one sample of each class; these samples are not scored.

    Args:
        true: (n, ...), the true labels.
        classes: number of classes; 0 for numeric and sequence targets, which are not attacked.
        derivative_of: (outputs, labels) -> derivatives, using the clients' last layers as far as the server knows them.
        public: (m, ...), labels of public samples, whose majority class is the baseline; None: the batches' majority
            class.
    """
    _, counts = true.unique(dim=0, return_counts=True)
    known_labels, frequency = (true if public is None else public).unique(dim=0, return_counts=True)
    guessed, whole = true == known_labels[frequency.argmax()], torch.ones(len(true), dtype=torch.bool)

    def score_guesses(attack: str, right: Tensor, counted: Tensor = whole) -> Finding:
        """Return a finding with the percentage of correct labels among the counted samples, and the baseline."""
        value, guessing = (100 * float(each[counted].double().mean()) for each in (right, guessed))
        return Finding(attack, "server", f"labels of the {when}", "correct labels, %", value, guessing)

    if view.labels is not None:
        return [score_guesses("none: they are sent", view.labels == true)]
    if not classes:
        return []
    if view.outputs is None or view.derivatives is None:
        return []
    results, outputs = list[Finding](), view.outputs
    if derivative_of is not None:
        matched = match_labels(lambda each: derivative_of(outputs, each), view.derivatives, classes)
        results.append(score_guesses("derivative of each label", matched == true))
    known = torch.full((classes,), -1)
    for label in range(classes):
        places = (true == label).nonzero()[:, 0]
        known[label] = places[0] if len(places) else -1
    others = torch.ones(len(true), dtype=torch.bool)
    others[known[known >= 0]] = False
    if not bool(others.any()):
        return results
    by_direction = cluster_labels(view.derivatives, known, classes)
    by_distance = cluster_labels(view.activations, known, classes, directions=False)
    results += [
        score_guesses("clusters of derivatives", by_direction == true, others),
        score_guesses("clusters of activations", by_distance == true, others),
    ]
    if classes == 2 and int((counts > 1).sum()) == 2:
        results += _binary_label_findings(view.derivatives, true, int(counts.argmin()), known, others, when)
    return results


def _binary_label_findings(
    derivatives: Tensor, true: Tensor, rare: int, known: Tensor, counted: Tensor, when: str
) -> list[Finding]:
    """Return the AUC with which the norm and the direction of the derivatives separate two classes."""
    scores = {
        "norm of derivatives": norm_scores(derivatives),
        "direction of derivatives": direction_scores(derivatives, derivatives[known[rare]]),
    }
    found, target = list[Finding](), f"the rarer label in the {when}"
    for attack, score in scores.items():
        area = area_under_curve(score[counted & (true == rare)], score[counted & (true != rare)])
        found.append(Finding(attack, "server", target, "AUC", area.value, 0.5, area.low, area.high))
    return found


def score_hijacking(
    decode: Callable[[Tensor], Tensor], view: CutView, true: Tensor, prior: Prior, factor: float
) -> list[Finding]:
    """Decode the last batches' activations after feature-space hijacking, and return a finding for each sample.

    Args:
        decode: activations of the server's encoder -> inputs.
        factor: the factor by which the encoder's outputs have been scaled up.
    """
    recovered = decode(view.activations / factor)
    return score_reconstructions("feature-space hijacking", "malicious server", "last batches", recovered, true, prior)
