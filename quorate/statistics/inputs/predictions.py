"""Where the evaluated predictions come from."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol

import numpy as np

from quorate.statistics import Arrays, Shapes, Site
from quorate.tasks.people.identities import get_people
from quorate.tasks.records import Floats, Integers, Records, Schema

type Outcome = Literal["binary", "classes", "number", "count", "survival"]


class Predictor(Protocol):
    """Computes a model's predictions at a site."""

    @property
    def argument_shapes(self) -> Shapes:
        """The shapes of the arguments that the server sends, such as the model's parameters."""

    def predict(self, site: Site, arguments: Arrays) -> tuple[Records, Floats]:
        """Return the rows that are evaluated, possibly none, and their predictions.

        Predictions are probabilities (n,) of the event for "binary", probabilities (n, classes) for "classes", means
        (n,) in the target's unit for "number" and "count", and risk scores (n,) for "survival", where a higher score
        means an earlier event. Rows whose prediction is not finite are left out with a warning.
        """


def infer_outcome(schema: Schema) -> Outcome:
    """Return the kind of a study's target: with an event and a time, it is "survival"."""
    if schema.event is not None:
        return "binary" if schema.time is None else "survival"
    return "classes" if schema.target.categories else "number"


class Rows(NamedTuple):
    """The evaluated rows of a site.

    Args:
        target: The outcomes (n,); 1 for the event and 0 otherwise, if there is an event.
        predicted: The predictions (n,) or (n, classes).
        person: The number (n,) of each row's person, from 0 and without gaps.
        time: The times (n,) until the event or censoring.
        is_complete: Whether every row had a finite prediction, so that none was left out.
        origin: The id (n,) of each row's person by the site's rules; None: `person`.
        entry: The times (n,) after which rows are at risk; None: from the start.
        is_seen: Whether they are test rows that repeat training rows.
        is_checked: Whether the site says if the model ranks them backwards, as with swapped codes of the outcome.
    """

    target: Floats
    predicted: Floats
    person: Integers
    time: Floats
    is_complete: bool = True
    origin: Integers | None = None
    entry: Floats | None = None
    is_seen: bool = False
    is_checked: bool = False

    @property
    def people(self) -> int:
        """The number of different people."""
        return int(self.person.max(initial=-1)) + 1

    @property
    def _people(self) -> Integers:
        """The id (n,) of the person who is protected in each row."""
        return self.person if self.origin is None else self.origin

    def _score_classes(self) -> tuple[Floats, Floats]:
        """Return 1 for each correct prediction (n,) of a class, and the squared errors (n,) summed over the classes."""
        is_target = self.target[:, None] == np.arange(self.predicted.shape[1])
        is_unknown = ~is_target.any(axis=1)  # a class that the model lacks has the probability 0
        is_correct = self.predicted.argmax(axis=1) == self.target
        return is_correct.astype(np.float64), ((self.predicted - is_target) ** 2).sum(axis=1) + is_unknown


@dataclass(frozen=True)
class Source:
    """The name, schema, kind of outcome and predictor that all statistics of one evaluation share."""

    name: str
    schema: Schema
    outcome: Outcome
    predictor: Predictor

    @property
    def _reads_test_rows(self) -> bool:
        """Whether the predictor declares that it predicts rows which were set aside before the fit."""
        return getattr(self.predictor, "_reads_test_rows", False)

    @property
    def _checks_outcome(self) -> bool:
        """Whether the predictor declares that its evaluation is one of the checks of the data."""
        return getattr(self.predictor, "_checks_outcome", False)

    def read(self, site: Site, arguments: Arrays) -> Rows:
        """Return a site's evaluated rows."""
        return self.align(*self.predictor.predict(site, arguments))[0]

    def align(self, records: Records, *predictions: Floats) -> list[Rows]:
        """Return the rows for which all models have finite predictions, once for each model."""
        is_finite = np.all([np.isfinite(each).all(axis=tuple(range(1, each.ndim))) for each in predictions], axis=0)
        is_kept = is_finite & np.isfinite(records.time) if self.outcome == "survival" else is_finite
        kept = records.select(is_kept)
        target = kept.target
        if self.outcome in ("binary", "survival"):
            target = (target == (1 if self.schema.event is None else self.schema.event)).astype(np.float64)
        person = np.unique(kept.person, return_inverse=True)[1]
        limits = (0.0, 1.0) if self.outcome in ("binary", "classes") else (-np.inf, np.inf)
        is_complete = bool(is_finite.all())
        origin = get_people(kept)
        entry = None if self.schema.entry is None else kept.entry
        return [
            Rows(
                target,
                each[is_kept].astype(np.float64).clip(*limits),
                person,
                kept.time,
                is_complete,
                origin,
                entry=entry,
            )
            for each in predictions
        ]
