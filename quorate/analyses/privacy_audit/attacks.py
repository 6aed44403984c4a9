"""Selects and runs the attacks on each party's view, each within a time budget."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.analyses.privacy_audit.cost import PER_SECOND, flops_per_sample
from quorate.analyses.privacy_audit.parties import RunViews
from quorate.core.prng import Rand
from quorate.privacy.leakage import Finding, View, membership, reconstruction
from quorate.privacy.leakage.attributes import attribute_inference
from quorate.privacy.leakage.federated_membership import attacks_on_updates
from quorate.tasks import Data
from quorate.tasks.data.samples import subset

Attack = Callable[[RunViews, Callable[[float], None]], Sequence[Finding]]
"""A function that attacks one party's view; its second argument is a callback for the completed fraction."""

SECONDS = 30.0
"""The time budget of each part of the audit; at least one update is always attacked."""
_ROUNDS = 6  # of which updates are attacked
_STEPS, _FEWEST_STEPS = 300, 20  # of an iterative attack
_BATCH = 64  # samples that it searches for at once, at most
_SAMPLES, _FEWEST_SAMPLES = 5_000, 250  # members, and others, that are told apart
_FEWEST = 2  # expected false positives at a false-positive rate
_MODELS = 600  # of single clients, whose losses are compared
_SHADOWS, _LEAST = 64, 8  # shadow models
_OPERATIONS = 3e10  # floating-point operations that shadow models may take


def attack_updates(played: RunViews, views: Sequence[View], progress: Callable[[float], None]) -> list[Finding]:
    """Run reconstruction attacks on individual and averaged updates from a sample of rounds.

    Args:
        views: one party's views, by round.
    """
    targets, found, until = list(_select_target_updates(views)), list[Finding](), time.monotonic() + SECONDS
    if not targets:
        return found
    each = 3 * _BATCH * flops_per_sample(played.training)  # of a step, which differentiates gradients
    steps = min(_STEPS, max(_FEWEST_STEPS, int(SECONDS * PER_SECOND / each)))
    for number, (who, view) in enumerate(targets):
        if found and time.monotonic() > until:
            break
        rand = played.training.rand.fold("audit", view.party)
        shown = reconstruction.attacks(view, played.knowledge, _ground_truth_samples(played, view), rand, steps)
        found += [replace(each, target=each.target.replace("a client", who)) for each in shown]
        progress((number + 1) / len(targets))
    return found


def _select_target_updates(views: Sequence[View]) -> Iterator[tuple[str, View]]:
    """Yield (client label, view of one update) to attack: the smallest and a median-sized client in a few rounds."""
    if len(views) == 1:
        (view,) = views
        for name in list(view.updates)[:_ROUNDS]:
            yield "a client", replace(view, updates={name: view.updates[name]})
        return
    for view in (views[place] for place in _evenly_spaced_indices(len(views), _ROUNDS)):
        names = sorted(view.updates, key=lambda name: view.numbers.get(name, {}).get("samples", 0.0))
        chosen = {"the smallest client": names[0], "a client": names[len(names) // 2]}
        for who, name in list(chosen.items())[len(names) == 1 :]:
            yield who, replace(view, updates={name: view.updates[name]})


def _ground_truth_samples(played: RunViews, view: View) -> dict[str, Data]:
    """Return the samples on which each update of a view was computed, subsampled if there are very many."""
    data, rand = played.training.task.train, played.training.rand.fold("audit", "truth")
    return {name: _random_subset(data, played.samples[view.round, name], rand) for name in view.updates}


def attack_client_membership(played: RunViews, progress: Callable[[float], None]) -> Sequence[Finding]:
    """Run membership inference on individual clients' updates across rounds, if the server can read them."""
    names = [name for view in played.server for name in view.updates if name.startswith("client ")]
    data, rand = played.training.task.train, played.training.rand.fold("audit", "clients")
    if not names or not len(played.training.task.test):
        return []
    rounds, cohort = len(played.server), len(names) / len(played.server)
    views = [played.server[place] for place in _evenly_spaced_indices(rounds, int(_MODELS / cohort))]
    most = _affordable_samples(played, len(views) * (cohort + 1))
    others = _test_samples(played, rand, most)
    shards = {name: each for (_, name), each in sorted(played.samples.items()) if name in names}
    share, members = min(1.0, most / sum(map(len, shards.values()))), dict[str, Data]()
    for name, shard in shards.items():
        members[name] = _random_subset(data, shard, rand.fold(name), max(1, round(share * len(shard))))
    return _drop_unmeasurable(attacks_on_updates(views, played.knowledge, members, others, rand), others)


def attack_final_model(played: RunViews, progress: Callable[[float], None]) -> Sequence[Finding]:
    """Run membership inference on the final model, which every participant has.

    Members are training samples, non-members are test samples. Shadow models train for as many epochs as the run did,
    if the compute budget allows it.
    """
    rand = played.training.rand.fold("audit", "model")
    if not len(played.training.task.test):
        return []
    members, others = training_and_other_samples(played, rand)
    knowledge = played.knowledge
    each = 6 * knowledge.layout.numel * (len(members) + len(others)) / 2  # operations of a pass
    epochs = min(max(1, round(played.passes)), max(1, int(_OPERATIONS / (_LEAST * each))))
    shadows = min(_SHADOWS, int(_OPERATIONS / (epochs * each)) // 2 * 2)
    shadows = shadows if shadows >= _LEAST else 0
    knowledge, start = replace(knowledge, epochs=epochs), played.training.initial()
    found = membership.attacks(
        played.parameters, knowledge, members, others, rand, shadows, party=played.model_reader, start=start
    )
    return _drop_unmeasurable(found, others)


def training_and_other_samples(played: RunViews, rand: Rand) -> tuple[Data, Data]:
    """Return random training samples (members) and test samples (non-members), both capped by the time budget."""
    used, most = torch.cat(list(played.training.shards)).unique(), _affordable_samples(played, 1)
    return _random_subset(played.training.task.train, used, rand, most), _test_samples(played, rand, most)


def attack_attributes(played: RunViews, progress: Callable[[float], None]) -> Sequence[Finding]:
    """Use the final model to infer sensitive attributes of people whose other features are known."""
    rand, found = played.training.rand.fold("audit", "attributes"), list[Finding]()
    attributes = played.training.task.attributes
    if not attributes or len(played.training.task.test) < _FEWEST:
        return []
    members, test = training_and_other_samples(played, rand)
    half = len(test) // 2
    others, public = Data(test.x[:half], test.y[:half]), Data(test.x[half:], test.y[half:])
    for number, (name, columns) in enumerate(attributes.items()):
        found += attribute_inference(
            played.parameters,
            played.knowledge,
            members,
            others,
            columns,
            rand,
            name=f"`{name}`",
            party=played.model_reader,
            public=public,
        )
        progress((number + 1) / len(attributes))
    return found


def _drop_unmeasurable(findings: Sequence[Finding], others: Data) -> list[Finding]:
    """Drop the findings at false-positive rates that are too low to measure with the non-member samples `others`."""
    return [each for each in findings if each.chance >= _FEWEST / len(others)]


def _evenly_spaced_indices(count: int, most: int) -> list[int]:
    """Return up to max(2, `most`) evenly spaced indices into `count` items, including the first and the last."""
    chosen = min(count, max(2, most))
    return [place * (count - 1) // max(1, chosen - 1) for place in range(chosen)]


def _affordable_samples(played: RunViews, models: float) -> int:
    """Return how many members (and as many non-members) `models` models can evaluate within the time budget."""
    each = 2 * models * flops_per_sample(played.training) / 3  # without the backward pass
    return min(_SAMPLES, max(_FEWEST_SAMPLES, int(SECONDS / 4 * PER_SECOND / each)))


def _test_samples(played: RunViews, rand: Rand, most: int) -> Data:
    """Return a random subset of at most `most` samples of the task's test set."""
    test = played.training.task.test
    return _random_subset(test, torch.arange(len(test)), rand.fold("others"), most)


def _random_subset(data: Data, indices: Tensor, rand: Rand, most: int = _SAMPLES) -> Data:
    """Return a random subset of at most `most` of the samples at `indices`."""
    chosen = indices[torch.randperm(len(indices), generator=rand.generator())[:most]]
    if not data.in_memory:
        return subset(data, chosen)
    return Data(data.x[chosen], data.y[chosen])


PARTS: Mapping[str, Attack] = {
    "server": lambda played, progress: attack_updates(played, played.server, progress),
    "clients": attack_client_membership,
    "network": lambda played, progress: attack_updates(played, played.network, progress),
    "participants": lambda played, progress: attack_updates(played, played.peer, progress),
    "model": attack_final_model,
}
"""The audit's attacks by name, in the order of the report."""
OF_TABLES: Mapping[str, Attack] = {"attributes": attack_attributes}
"""Additional attacks for tasks that declare sensitive attributes."""
