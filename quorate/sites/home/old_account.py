"""Rebuilds the privacy account of a home of version 0.3, which has none, from its recipes and sent messages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import date
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateError
from quorate.core.files import parse_toml
from quorate.core.settings import PrivacySettings, validate_settings
from quorate.federated.private_updates import batch_size_and_steps
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.ledger import Charge
from quorate.sites.home import costs
from quorate.sites.home.account import Entry, today
from quorate.sites.home.records import Training
from quorate.sites.home.rules import DELTA

_Message = Mapping[str, Any]


def rebuild_entries(
    trainings: Sequence[Training], sent: Sequence[_Message], recipe: Callable[[str], Path]
) -> dict[str, Entry]:
    """Reconstruct account entries for training runs that began without an account; their keys are deterministic.

    Args:
        sent: All messages that have left the site.
        recipe: Returns the file of a recipe, given the training's id.
    """
    found = dict[str, Entry]()
    for training in trainings:
        messages = [each for each in sent if each.get("training") == training.id and "protection" not in each]
        for number, entry in enumerate(_rebuild(recipe(training.id), training, messages)):
            found[f"0.3-{training.id}-{number}"] = entry
    return found


def _rebuild(recipe: Path, training: Training, messages: Sequence[_Message]) -> list[Entry]:
    """Reconstruct one training run's account entries from its recipe and messages, or else from its epsilon limit."""
    began = _parse_day(training.started)
    last = max([began, *(_parse_day(str(each.get("time"))) for each in messages)])
    floor = [Entry(training=training.id, day=began, at_least=training.epsilon)] if training.epsilon else []
    try:
        whole = parse_toml(recipe.read_text(encoding="utf-8"))
        found = list(_list_costs(whole, training, messages))
    except (QuorateError, OSError, ValueError, LookupError, TypeError):
        found = []
    if training.epsilon and not found and (messages or training.state == "ended"):  # so its limit is all that is known
        found = [(costs.cost_of_epsilon(training.epsilon, DELTA), 0)]
    return floor + [Entry.from_cost(training.id, last, cost, updates) for cost, updates in found]


def _list_costs(
    whole: Mapping[str, Any], training: Training, messages: Sequence[_Message]
) -> Iterator[tuple[costs.Cost, int]]:
    """Yield each cost of a training, with the number of updates that it pays for."""
    privacy: PrivacySettings = validate_settings("privacy", PrivacySettings, whole.get("privacy", {}))
    program = whole["program"]
    updates = [each["numbers"] for each in messages if each.get("kind") == "train"]
    if privacy.noise_multiplier and updates:
        rounds = int(program.get("rounds", len(updates)))
        yield costs.cost_of_updates(privacy, len(updates), rounds, costs.is_synchronous(program)), len(updates)
    if not privacy.example_noise_multiplier:
        return
    # How rows were spread over people was not recorded; their mean number is the best that is known.
    per_person = -(-training.rows // training.people) if training.rows and training.people else 1
    if counts := sum(each.get("kind") == "counts" for each in messages):
        charge = Charge(Release(privacy.count_noise_multiplier), times=counts + 1, unit="example")  # 1: the categories
        yield costs.cost_of_charge(charge, per_person), 0
    steps = Counter[int]()
    for numbers in updates:
        steps[max(1, int(numbers["samples"]))] += int(numbers["steps"])
    for samples, times in sorted(steps.items()):
        batch, _ = batch_size_and_steps(samples, program.get("batch", 10), 1)
        release = Release(privacy.example_noise_multiplier, "poisson", batch, samples)
        yield costs.cost_of_charge(Charge(release, times=times, unit="example"), per_person), 0


def _parse_day(time: str) -> date:
    """Return the day of a stored time; today if it can't be read, so that it counts for this year."""
    try:
        return date.fromisoformat(time[:10])
    except ValueError:
        return today()
