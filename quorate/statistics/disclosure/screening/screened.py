"""Statistics that are answered from recoded rows, and the check that these rows have passed the screening."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

import numpy as np

from quorate.core.errors import Forbidden
from quorate.privacy.threshold_tests import PROOF_SHAPE
from quorate.statistics import Arrays, Contribution, Shapes, Site, Statistic
from quorate.statistics.base import Wrapper
from quorate.statistics.cohort_counts import CohortCells, CohortSums
from quorate.statistics.disclosure.answers.gate import GatedAnswer, attach_support
from quorate.statistics.disclosure.answers.left_out import round_left_out
from quorate.statistics.disclosure.answers.support import Support
from quorate.statistics.disclosure.screening import queries
from quorate.statistics.disclosure.screening.counting import count_for_tests
from quorate.statistics.disclosure.screening.scope import CELLS, COMBINATIONS, Scope
from quorate.statistics.inputs.recoding import RecodedSite, Recoding, count_numbers
from quorate.statistics.quartiles import CountsBelow

PREFIX = "screened."
"""The prefix of a screened statistic's name, and of the arguments that the screening adds."""

_USED_RECODING = "study recoding"  # an entry of the run's vault

type Part = Literal["model", "counts", "curves"]


def add_screening(scope: Scope, of_model: Sequence[Statistic], of_cohort: Sequence[Statistic]) -> list[Statistic]:
    """Return the statistics of a screening, and each given one as it is asked for with and without a screening."""
    found: list[Statistic] = [queries.Limits(scope), queries.Envelopes(scope)]
    for stage in (CELLS, COMBINATIONS):
        found += [queries.SealedTests(scope, stage), queries.OpenTests(scope, stage)]
    parts: list[tuple[Statistic, Part]] = [(each, "model") for each in of_model]
    parts += [
        (each, "counts" if isinstance(each, CohortSums | CohortCells | CountsBelow) else "curves") for each in of_cohort
    ]
    for statistic, part in parts:
        found += [Unscreened(statistic, scope, part), Screened(statistic, scope, part)]
    return found


@dataclass(frozen=True)
class Unscreened(Wrapper):
    """A statistic of a study that needs no screening. A site with rules sends no sums by term for it."""

    scope: Scope
    part: Part

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        if self.scope.has_subgroup and site.disclosure.has_rules and self._find_passed_rows(site, arguments) is None:
            # Even the reason for withholding an answer would tell an empty subgroup from a small one.
            raise Forbidden("the server asks about a subgroup that has not passed the screening")
        answer = self.statistic.compute(self.scope.select_subgroup(self._select_rows(site, arguments)), arguments)
        if not isinstance(answer, GatedAnswer):
            return answer
        return attach_support(answer, answer.view, partial(self._count_support, answer, site, arguments))

    def _count_support(self, answer: GatedAnswer, site: Site, arguments: Arrays) -> Support:
        """Return the view's support, and for sums by term the rows that have passed the screening."""
        support = answer.count_support()
        is_screened = support.sums_by_term or self.scope.has_subgroup
        recoded = self._find_passed_rows(site, arguments) if is_screened else None
        if recoded is None:
            return support
        scope = self.scope
        recoded = scope.select_subgroup(recoded)
        rows = replace(recoded, train=scope.select_complete(recoded.train), test=scope.select_complete(recoded.test))
        folds = scope.models.assign_folds(recoded, rows.train, scope.schema)
        design = scope.design
        terms = 0
        if design is not None:
            derived = [each for each in range(design.width) if design._get_parts(each)]
            terms = recoded.recoding.count_terms() + sum(not design._is_of_unlisted(each) for each in derived)
        return support._replace(screened=rows, folds=folds, terms=terms)

    def _select_rows(self, site: Site, arguments: Arrays) -> Site:
        """Return the site from which the answer is computed."""
        return round_left_out(site)

    def _find_passed_rows(self, site: Site, arguments: Arrays) -> RecodedSite | None:
        """Return the site's rows if they have passed the screening; otherwise None."""
        return None


class Screened(Unscreened):
    """A statistic whose queries carry a recoding, and the proof that it has passed."""

    @property
    def name(self) -> str:
        return PREFIX + self.statistic.name

    @property
    def argument_shapes(self) -> Shapes:
        added = {f"{PREFIX}recoding": (count_numbers(self.scope.schema),), f"{PREFIX}proof": PROOF_SHAPE}
        return {**self.statistic.argument_shapes, **added}

    def _recode(self, site: Site, arguments: Arrays) -> RecodedSite:
        return Recoding.decode(self.scope.schema, arguments[f"{PREFIX}recoding"]).apply(self.scope.schema, site)

    def _select_rows(self, site: Site, arguments: Arrays) -> Site:
        recoded = self._recode(site, arguments)
        if self.part == "model" or recoded.recoding.describes_all_rows:
            return recoded
        rows = self.scope.select_complete(recoded.train)
        if self.part == "counts" and not recoded.recoding.has_outcome_columns:
            rows = replace(rows, target=np.zeros(len(rows)))
        return replace(round_left_out(recoded), train=rows, test=rows.select(np.zeros(0, dtype=np.int64)))

    def _find_passed_rows(self, site: Site, arguments: Arrays) -> RecodedSite | None:
        """Return the recoded rows if the query's proof is valid; otherwise None."""
        recoded = self._recode(site, arguments)
        recoding = recoded.recoding
        if not recoding.respects(site.disclosure):
            return None
        if site.get_participant is None:  # without secure aggregation, a site can check only its own objections
            counts = count_for_tests(self.scope, recoded, COMBINATIONS)
            objections = [name for name, each in self.scope.list_tests(COMBINATIONS).items() if not each.steps]
            return None if any(counts[name].is_required.any() for name in objections) else recoded

        # Sites answer the second stage only after a proof of the first.
        own = site.get_participant()
        if not queries.is_proven(self.scope, own, recoding, COMBINATIONS, arguments[f"{PREFIX}proof"]):
            return None
        # The sums of two recodings could differ by a rare category.
        digest = recoding.compute_digest()
        if own.vault.read(_USED_RECODING) is None:
            own.vault.write(_USED_RECODING, digest)
        return recoded if own.vault.read(_USED_RECODING) == digest else None
