"""Reconstruction attacks on the updates of a view: labels, tokens and samples, compared with the true ones."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError, suggestion
from quorate.core.precision import widen
from quorate.core.prng import Rand
from quorate.core.torch_internals import tree_leaves, tree_map
from quorate.privacy.leakage import Finding, Knowledge, View
from quorate.privacy.leakage.comparison import chance_quality, compare, is_exact, quality_metric
from quorate.privacy.leakage.embeddings import recover_tokens, token_f1_score
from quorate.privacy.leakage.feature_inversion import invert_features
from quorate.privacy.leakage.first_layer import recover_inputs
from quorate.privacy.leakage.gradient_inversion import deep_leakage, inverting_gradients
from quorate.privacy.leakage.joined_inputs import accept_joined, can_join, join_inputs, widen_batch
from quorate.privacy.leakage.known_model import KnownModel
from quorate.privacy.leakage.labels import apportion, last_bias, recover_labels
from quorate.privacy.leakage.observation import Observation
from quorate.privacy.leakage.prior import Prior
from quorate.tasks import Data

_PUBLIC = 2000  # public samples that are read, and true ones that are compared, evenly spread
_PROBE = 16  # public samples for the search for the last bias
_MOST = 64  # samples that a closed form returns
_SEARCHED = 16  # samples that gradient inversion searches for at once; more cost time, and are hardly ever found
_FEW = 8  # samples up to which deep leakage is tried
_KINKED = (nn.ReLU, nn.LeakyReLU, nn.MaxPool1d, nn.MaxPool2d)  # layers that hinder its search
_ITERATIONS = 100  # of a search, for which the budget must suffice if all local steps are simulated

Truth = Mapping[str, Data | tuple[Any, Tensor]]
"""The true samples (x, y) behind each update, keyed by the update's name in `View.updates`."""


def attacks(view: View, knowledge: Knowledge, truth: Truth, rand: Rand, steps: int = 300) -> list[Finding]:
    """Run every reconstruction attack that fits the model on the updates whose true samples are given.

    Label recovery needs a final linear layer with a bias under the cross-entropy; token recovery needs an embedding
    layer; the closed form needs a linear layer with a bias; gradient inversion needs real-valued inputs and a twice
    differentiable model. Once an attack has recovered a sample exactly, slower attacks are skipped. Attacks know only
    the number of true samples. DLG is skipped for models with ReLU or max pooling. Updates that are not finite are
    skipped.

    A finding about images or table rows reports the best recovered sample of an update, i.e. the loss of the worst
    affected person. It is a lower bound, as stronger attacks may exist.

    Args:
        truth: the true samples, keyed by update name.
        rand: random stream for the starting values; the same stream gives the same findings.
        steps: number of gradients that an iterative attack may compute.

    Raises:
        RecipeError: if the view has no update of a name in `truth`.
    """
    found, test = list[Finding](), knowledge.task.test
    public = test.take(torch.arange(0, len(test), max(1, -(-len(test) // _PUBLIC))), rand, ("public",))
    # The adversary is free to compute more precisely than the model does.
    public = widen_batch(public)
    view = replace(view, parameters=widen(view.parameters))
    for name, samples in truth.items():
        if name not in view.updates:
            raise RecipeError(f"the view has no update of `{name}`", suggestion(name, view.updates))
        x, y = samples.take(torch.arange(len(samples)), rand, ("true",)) if isinstance(samples, Data) else samples
        x, y = widen_batch((x, y))
        view = replace(view, updates={**view.updates, name: widen(view.updates[name])})
        if not y.is_floating_point() and int(public[1].min()) < 0:  # classes -1 and 1 are no numbers of logits
            y, public = y.to(view.parameters.dtype), (public[0], public[1].to(view.parameters.dtype))
        if not len(y) or not bool(view.updates[name].isfinite().all()):
            continue
        seen, model = Observation.from_view(view, knowledge, name, len(y)), KnownModel(knowledge, view.parameters)
        who, own = re.sub(r"^([a-z]+) \d+$", r"a \1", name), rand.fold("reconstruction", view.round, name)
        target = _Target(view, knowledge, who, model, seen, *public, own, steps)
        labels, on_labels = _attack_labels(target, y)
        found += on_labels
        found += _attack_tokens(target, x)
        if can_join(x, target.x):
            found += _attack_inputs(replace(target, x=join_inputs(target.x)), x, labels)
    return found


@dataclass(frozen=True)
class _Target:
    """The inputs of the attacks on one update: the observation, the known model, public samples and the budget."""

    view: View
    knowledge: Knowledge
    who: str
    model: KnownModel
    seen: Observation
    x: Any
    y: Tensor
    rand: Rand
    steps: int

    def gradient(self, name: str) -> Tensor:
        """Return the average gradient of a parameter."""
        return self.model.layout.views(self.seen.average_gradient(self.model))[name]

    def sees(self, name: str) -> bool:
        """Return whether the party sees the gradient of a parameter."""
        visible = self.view.visible
        return visible is None or bool(self.model.layout.views(visible[: self.model.layout.numel])[name].any())

    def make_finding(self, attack: str, what: str, measure: str, value: float, chance: float) -> Finding:
        """Build a `Finding` about this update's sender."""
        return Finding(attack, self.view.party, f"{what} of {self.who}", measure, value, chance)


def _attack_labels(target: _Target, true: Tensor) -> tuple[Tensor, list[Finding]]:
    """Recover the labels (or guess real-valued targets); return them in the true shape, with the findings on labels."""
    if true.is_floating_point():
        return target.y.mean(0, keepdim=True).expand_as(true).clone(), []
    count, public = true.numel(), target.y.reshape(-1)
    classes = max(int(public.max()), int(true.max())) + 1
    frequent = apportion(torch.bincount(public, minlength=classes).double(), count)
    few = max(1, _PUBLIC * len(target.y) // len(public))  # samples, which may have several labels each
    bias = last_bias(target.model, *_take_first(target, _PROBE))
    if bias is None or not target.sees(bias):
        return torch.repeat_interleave(torch.arange(classes), frequent).view_as(true), []

    def percent_correct(guess: Tensor) -> float:
        """Return the percentage of the true labels that the guessed per-class counts account for."""
        return 100 * float(torch.minimum(guess, torch.bincount(true.reshape(-1), minlength=classes)).sum()) / count

    models = [(target.model, 1 / target.seen.steps)]
    if target.seen.steps > 1:  # most of them start near the last parameters
        after = target.view.parameters.clone()
        after[: len(target.seen.update)] -= target.seen.update
        models.append((KnownModel(target.knowledge, after), 1 - 1 / target.seen.steps))
    labels = recover_labels(models, target.gradient(bias), count, *_take_first(target, few))
    value = percent_correct(torch.bincount(labels, minlength=classes))
    name = "iDLG" if count == 1 else "label counts from the last bias"
    return labels.view_as(true), [
        target.make_finding(name, "labels", "correct labels, %", value, percent_correct(frequent))
    ]


def _attack_tokens(target: _Target, x: Any) -> Iterator[Finding]:
    """Recover tokens from the embedding gradients; yield one finding for each distinct embedding input."""
    calls = target.model.calls(nn.Embedding, x)
    public = target.model.calls(nn.Embedding, target.x) if calls else []
    different = list[int]()  # of several layers with one input, the one with the longest vectors gives the name
    for place in sorted(range(len(calls)), key=lambda i: -calls[i].returned.shape[-1]):
        if not any(torch.equal(calls[place].given, calls[each].given) for each in different):
            different.append(place)
    for place in (each for each in different if target.sees(calls[each].weight)):
        true, known = calls[place].given, public[place].given
        value = token_f1_score(recover_tokens(target.gradient(calls[place].weight)), true.unique())
        drawn = torch.randperm(len(known), generator=target.rand.fold("tokens").generator())[: len(true)]
        frequent = torch.bincount(known.reshape(-1)).argsort(descending=True, stable=True)
        guessing = token_f1_score(frequent[: len(known[drawn].unique())], true.unique())
        layer = calls[place].weight.removeprefix("model.").removesuffix(".weight")
        what = "tokens" if len(different) == 1 else f"inputs of `{layer}`"
        yield target.make_finding("embedding gradient", what, "F1 score, %", 100 * value, 100 * guessing)


def _attack_inputs(target: _Target, inputs: Any, y: Tensor) -> Iterator[Finding]:
    """Try to reconstruct the input samples, fastest attack first, and yield a finding for each attack."""
    x = join_inputs(inputs)
    accept_joined(target.model.objective.model, inputs)
    prior, count = Prior.from_samples(target.x, target.y), min(len(x), _MOST)
    compared = x[:: -(-len(x) // _PUBLIC)]

    def score_reconstruction(attack: str, recovered: Tensor) -> Finding:
        """Compare an attack's recovered samples with the true ones, and return the finding for the best match."""
        recovered = recovered.detach().to(x.dtype).clamp(prior.low, prior.high)
        quality, *pairs = compare(recovered, compared, prior)
        guessing = chance_quality(compared, len(recovered), prior, target.rand.fold("chance"))
        what = "an image" if prior.picture else "a row"
        found = target.make_finding(attack, what, quality_metric(prior), float(quality[0]), guessing)
        return replace(found, samples=(pairs[0], pairs[1]))

    smallest = _find_smallest_batch(target)
    layer = _first_linear(target, target.x[:smallest])
    if layer is not None:
        attack, recovered = _recover_in_closed_form(target, prior, count, *layer)
        if len(recovered):
            yield (found := score_reconstruction(attack, recovered))
            if is_exact(found.value, found.measure):
                return
    count = min(count, _SEARCHED)
    if len(y) > count:
        y = y[torch.linspace(0, len(y) - 1, count).long()]  # labels are sorted, so each class keeps its share
    seen = target.seen
    if len(x) > count or seen.steps * _ITERATIONS > target.steps:
        seen = seen.with_average_gradient()
    iterations = target.steps // (seen.steps if seen.simulated else 1)
    fewest = max(smallest, target.model.fewest)
    few = target.x[:fewest], target.y[:fewest]
    if count < fewest or not _is_twice_differentiable(target.model, *few):
        return
    seen = seen.infer_sent_mask(target.model, *few)
    if count <= _FEW and not any(isinstance(each, _KINKED) for each in target.model.objective.modules()):
        exact = KnownModel(target.knowledge, target.view.parameters, torch.float64)
        accept_joined(exact.objective.model, inputs)
        recovered = deep_leakage(exact, seen, y, prior, target.rand.fold("DLG"), iterations).x
        yield (found := score_reconstruction("DLG", recovered))
        if is_exact(found.value, found.measure):
            return
    recovered = inverting_gradients(target.model, seen, y, prior, target.rand.fold("IG"), iterations, starts=1).x
    yield score_reconstruction("inverting gradients", recovered)


def _find_smallest_batch(target: _Target) -> int:
    """Return 2 if the model refuses a single sample, as batch normalisation of vectors does; otherwise 1."""
    if target.model.has_batch_norm:
        try:
            target.model.outputs(target.x[:1])
        except ValueError:
            return 2
    return 1


def _first_linear(target: _Target, x: Tensor) -> tuple[str, str, bool] | None:
    """Find the first visible linear layer with a bias and one input row per sample.

    Return the names of its weight and bias and whether its input is the raw sample, or None if there is no such layer.
    """
    for call in target.model.calls(nn.Linear, x):
        if call.bias is not None and call.given.dim() == 2 and len(call.given) == len(x) and target.sees(call.weight):
            return call.weight, call.bias, torch.equal(call.given.flatten(), x.flatten())
    return None


def _recover_in_closed_form(
    target: _Target, prior: Prior, count: int, weight: str, bias: str, direct: bool
) -> tuple[str, Tensor]:
    """Recover samples from a linear layer's gradient, inverting earlier layers if needed.

    The attack's name is also returned.
    """
    gradients = target.gradient(weight), target.gradient(bias)
    if direct:
        return "closed form", recover_inputs(*gradients, count, prior.low, prior.high).view(-1, *prior.mean.shape)
    if target.model.has_batch_norm and target.seen.samples > 1:  # features depend on all samples of the batch
        return "", torch.empty(0)

    def extract(x: Tensor) -> Tensor:
        """Return the features that the earlier layers pass to the attacked linear layer."""
        return next(call.given for call in target.model.calls(nn.Linear, x) if call.weight == weight)

    shown = extract(target.x[:_MOST])
    features = recover_inputs(*gradients, min(count, _FEW), float(shown.min()), float(shown.max())).to(shown.dtype)
    steps = target.steps // max(1, len(features))
    return "feature inversion", invert_features(extract, features, prior, target.rand.fold("features"), steps)


def _is_twice_differentiable(model: KnownModel, x: Tensor, y: Tensor) -> bool:
    """Return whether the model's gradient can be differentiated with respect to the input sample."""
    x = x.to(model.dtype).clone().requires_grad_()
    try:
        return bool(torch.autograd.grad(model.gradient(model.parameters, x, y).sum(), x)[0].isfinite().all())
    except (RuntimeError, NotImplementedError):
        return False


def _take_first(target: _Target, count: int) -> tuple[Any, Tensor]:
    """Return the first `count` public samples; all of them if their batch has no rows, as with tokens and offsets."""
    if all(isinstance(each, Tensor) and each.shape[:1] == target.y.shape[:1] for each in tree_leaves(target.x)):
        return tree_map(lambda each: each[:count], target.x), target.y[:count]
    return target.x, target.y
