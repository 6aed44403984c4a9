"""The server's half of a screening, and of the procedures that follow it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from quorate.core.errors import DataError, RecipeError
from quorate.core.settings import StudySettings
from quorate.core.warning_kinds import WarningText
from quorate.privacy.threshold_tests import PROOF_SHAPE, decode_verdicts, join_proofs
from quorate.statistics import Answers, Disclosure, Procedure, Query, cohort
from quorate.statistics.advice import name_screened_terms
from quorate.statistics.base import add_prefix
from quorate.statistics.disclosure.screening import queries
from quorate.statistics.disclosure.screening.scope import CELLS, COMBINATIONS, Scope
from quorate.statistics.disclosure.screening.screened import PREFIX
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.screening import notes
from quorate.statistics.screening.plans import translate_verdicts
from quorate.statistics.screening.remedies import LARGE, Remedies
from quorate.statistics.suppression import Mask
from quorate.tasks.records import Floats

MAX_NUMBERS = 4_000_000
"""The largest number of entries in a site's answer to sealed tests."""


@dataclass(frozen=True)
class Screening:
    """The result of a screening.

    Args:
        recoding: The recoding that has passed; None if the study is not screened.
        warnings: Sentences on the predictors that were changed, and on results that are left out.
        has_old_sites: Whether the study's stored answers are of a site that had rules of version 0.6.
        dropped: The cause and the remedy for each predictor that was dropped, by its index.
    """

    scope: Scope
    recoding: Recoding | None = None
    proof: tuple[float, ...] = ()
    warnings: tuple[WarningText, ...] = ()
    has_old_sites: bool = False
    dropped: Mapping[int, str] = field(default_factory=dict)

    def run[T](self, procedure: Procedure[T]) -> Procedure[T]:
        """Run a procedure on the recoded rows."""
        if self.recoding is None:
            return (yield from procedure)
        added = {f"{PREFIX}recoding": self.recoding.encode(), f"{PREFIX}proof": np.array(self.proof)}
        return (yield from add_prefix(procedure, PREFIX, added))

    def tighten(self, settings: StudySettings) -> StudySettings:
        """Return the settings with the strictest `min_cell` of the recipe and the sites."""
        if self.recoding is None:
            return settings
        return settings.model_copy(update={"min_cell": self.recoding.min_cell})

    def list_warnings(self, settings: StudySettings) -> list[WarningText]:
        """Return the warnings on changed predictors, and on the results that are lost or approximate."""
        found = [*self.warnings, *notes.list_lost_groups(self.scope.schema, settings, self.recoding)]
        if settings.medians and self.has_old_sites and self.tighten(settings).min_cell > 1:
            found.append(notes.GROUPED_MEDIANS)
        return found

    def list_lost_predictors(self) -> dict[str, str]:
        """Return the cause and the remedy for each dropped column that the model uses, by its name."""
        matrix = None if self.scope.design is None else self.scope.design._matrix
        used = [index for index in self.dropped if matrix is None or index in matrix.indices.values()]
        return {self.scope.schema.predictors[index].name: self.dropped[index] for index in used}

    def describe_cohort(
        self, settings: StudySettings, test: str = "", has_repeats: bool = False
    ) -> Procedure[cohort.Description]:
        """Describe the recoded rows, as `quorate.statistics.cohort.describe` does."""
        schema = self.scope.schema
        if self.recoding is None:
            return (
                yield from cohort.describe(schema, settings, self.scope.sites, _test=test, _has_repeats=has_repeats)
            )
        describing = cohort.describe(
            schema,
            self.tighten(settings),
            self.scope.sites,
            has_rules=self.recoding.has_rules,
            _test=test,
            _has_repeats=has_repeats,
        )
        found = yield from self.run(describing)
        return notes.relabel_description(found, schema, settings, self.recoding, self.list_warnings(settings))


class _Verdicts(NamedTuple):
    """The result of one stage.

    Args:
        failed: The tests that have failed, by name.
        has_people: Whether each cell has people; None if the sites don't tell.
    """

    failed: Mapping[str, Mask]
    proof: Floats
    has_people: Mask | None = None

    @property
    def has_passed(self) -> bool:
        return not any(each.any() for each in self.failed.values())


def screen(scope: Scope, min_cell: int, has_medians: bool = False) -> Procedure[Screening]:
    """Find a recoding under which no sum of the study rests on a few people.

    Args:
        min_cell: The recipe's limit.
        has_medians: Whether a regression has medians, for which operators must approve true values.

    Raises:
        QuorateError: If there is none, or the tests would be too large.
    """
    first = yield Query(queries.Limits.name, {})
    limits = _find_strictest_limits(first, min_cell)
    if not limits.has_rules and (scope.design is None or limits.min_cell == 1):  # a table withholds its own cells
        return Screening(scope)
    if np.isnan(first.total["sites"]):
        raise DataError("too few sites take part for a sum", "start the others, and begin a new run")
    envelopes = None
    if limits.has_rules and any(each["offer"].any() for each in first.by_site.values()):
        envelopes = yield from _share_key(scope, first)

    stances = {float(each["limits"][0]) for each in first.by_site.values()} - {0.0}
    has_old_sites = queries.RULES_OF_0_6 in stances
    recoding = Recoding.begin(scope.schema, limits)
    may_ask = scope.design is not None and limits.has_rules and not has_old_sites
    if may_ask and (has_medians or stances == {queries.HAS_APPROVED}):
        recoding = replace(recoding, has_true_values=True)
    remedies = Remedies(scope, recoding, has_old_sites)
    for _ in range(queries.MAX_ATTEMPTS - 1):  # one is left for the sizes
        stage = CELLS
        verdicts = yield from _test(scope, remedies.recoding, stage, envelopes, np.zeros(PROOF_SHAPE))
        if verdicts.has_passed and limits.has_rules:
            stage = COMBINATIONS
            verdicts = yield from _test(scope, remedies.recoding, stage, envelopes, verdicts.proof)
        if verdicts.has_passed:
            return replace(_conclude(scope, remedies, verdicts), has_old_sites=has_old_sites)
        failed = translate_verdicts(scope, verdicts.failed)
        if remedies.needs_sizes(stage, failed):
            remedies.is_large = yield from _find_large_cells(scope, limits, envelopes)
        remedies.apply(stage, failed)
    raise DataError(
        f"after {queries.MAX_ATTEMPTS} attempts to merge rare categories, sums would still rest on a few people",
        f"choose fewer columns with {name_screened_terms(scope.schema)}",
    )


def screen_and_describe(scope: Scope, settings: StudySettings) -> Procedure[tuple[Screening, cohort.Description]]:
    """Describe the cohort of a study that has no regression."""
    screening = yield from screen(scope, settings.min_cell)
    description = yield from screening.describe_cohort(settings)
    return screening, description


def _find_strictest_limits(first: Answers, min_cell: int) -> Disclosure:
    sent = np.nan_to_num([each["limits"] for each in first.by_site.values()])
    has_rules, of_sites, min_sites, min_pair = (int(each) for each in sent.clip(0, 1e6).max(axis=0))
    return Disclosure(max(min_cell, of_sites), has_rules=bool(has_rules), min_sites=min_sites, min_pair=min_pair)


def _share_key(scope: Scope, first: Answers) -> Procedure[Floats]:
    """Return the envelopes (sites, bytes) with the key of the sealed tests."""
    numbers = sum(map(math.prod, queries.SealedTests(scope, COMBINATIONS).own_shapes.values()))
    if numbers > MAX_NUMBERS:
        raise RecipeError(
            f"testing all pairs of categories takes {numbers:,} numbers from each of {scope.sites} sites, but at most"
            f" {MAX_NUMBERS:,} are possible",
            f"choose fewer columns with {name_screened_terms(scope.schema)}",
        )
    offers = np.zeros((scope.sites, queries.OFFER_BYTES))
    for site, own in first.by_site.items():
        offers[site] = np.nan_to_num(own["offer"])
    answers = yield Query(queries.Envelopes.name, {"offers": offers})
    return np.nan_to_num(answers.by_site[min(answers.by_site)]["envelopes"])


def _test(
    scope: Scope, recoding: Recoding, stage: int, envelopes: Floats | None, proof: Floats
) -> Procedure[_Verdicts]:
    """Run the tests of a stage: sealed ones if the sites share a key, and otherwise open ones."""
    failed = {}
    if envelopes is None:
        total = (yield Query(queries.OpenTests(scope, stage).name, {"recoding": recoding.encode()})).total
        for name, (share, requiring) in total.items():
            failed[name] = (share < 1 - 1e-9) & (requiring > 0)
        return _Verdicts(failed, proof, None if recoding.has_rules else total["cells"][0] > 0)

    arguments = {"recoding": recoding.encode(), "proof": proof, "envelopes": envelopes}
    answers = yield Query(queries.SealedTests(scope, stage).name, arguments)
    proofs = []
    for name, tests in scope.list_tests(stage).items():
        has_passed, own_proof = decode_verdicts(each[name] for each in answers.by_site.values())
        failed[name] = ~has_passed.reshape(tests.shape)
        if tests.blocks is not None:  # the position within a block is random, and must decide nothing
            blocks = np.broadcast_to(tests.blocks, tests.shape)
            failed[name] = np.isin(blocks, blocks[failed[name]])
        proofs.append(own_proof)
    return _Verdicts(failed, join_proofs(np.array(proofs)).astype(np.float64))


def _find_large_cells(scope: Scope, limits: Disclosure, envelopes: Floats | None) -> Procedure[Mask]:
    """Return whether each cell is large, which the tests of cells tell under a higher `min_cell`."""
    recoding = Recoding.begin(scope.schema, replace(limits, min_cell=LARGE * limits.min_cell))
    verdicts = yield from _test(scope, recoding, CELLS, envelopes, np.zeros(PROOF_SHAPE))
    is_large = ~verdicts.failed["cells"]
    return is_large if verdicts.has_people is None else is_large & verdicts.has_people


def _conclude(scope: Scope, remedies: Remedies, verdicts: _Verdicts) -> Screening:
    """Return the result of a screening whose tests have all passed."""
    if verdicts.has_people is not None:
        remedies.drop_constant(verdicts.has_people)
    recoding = remedies.recoding
    warnings = tuple(notes.list_changes(scope.schema, recoding, remedies.causes))
    if scope.design is not None and warnings and recoding.count_terms() == 1:
        raise DataError(
            f"each predictor would reveal a small count. {' '.join(warnings[:3])}".removesuffix("."),
            "include more people, or lower the limit that is named",
        )
    matrix = None if scope.design is None else scope.design._matrix
    if matrix is not None and any(map(recoding.is_dropped, matrix.list_predictors(matrix.formula.offsets))):
        problem = f"the offset of `formula` would reveal a small count. {' '.join(warnings[:3])}"
        raise DataError(problem.removesuffix("."), "leave it out, or lower the limit that is named")
    dropped = notes.describe_dropped(scope.schema, recoding, remedies.causes)
    return Screening(scope, recoding, tuple(verdicts.proof), warnings, dropped=dropped)
