"""The queries of a screening, as sites answer them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from quorate.core.errors import Forbidden
from quorate.privacy import threshold_tests
from quorate.statistics import Arrays, Contribution, Shapes, Site
from quorate.statistics.base import SingleQuery
from quorate.statistics.disclosure.answers.gate import attach_support
from quorate.statistics.disclosure.answers.support import Support
from quorate.statistics.disclosure.screening.counting import count_for_tests
from quorate.statistics.disclosure.screening.scope import CELLS, Scope
from quorate.statistics.inputs.recoding import Recoding, count_numbers
from quorate.tasks.records import Floats

if TYPE_CHECKING:
    from quorate.privacy.secure_aggregation import Participant

MAX_ATTEMPTS = 30
"""The number of recodings that sites test in one run."""

RULES_OF_0_6, MAY_APPROVE, HAS_APPROVED = 1, 2, 3
"""How a site with rules stands on true values: the first number of its `Limits`, which is 0 without rules.

`RULES_OF_0_6` occurs only in the stored answers of a resumed study.
"""

OFFER_BYTES = 128
ENVELOPE_BYTES = 176


def has_sealed_tests(site: Site) -> bool:
    """Return whether a site lets the server learn only the verdicts of tests, and asks for proofs of them."""
    return site.disclosure.has_rules and site.get_participant is not None


def is_proven(scope: Scope, own: Participant, recoding: Recoding, stage: int, proof: Floats) -> bool:
    """Return whether a proof shows that a recoding has passed all tests of a stage."""
    from quorate.privacy.secure_aggregation.common.study_key import get_study_key  # needs `cryptography`

    key = get_study_key(own)
    if key is None:
        return False
    expected = [
        threshold_tests.compute_proof(_derive_key(key, recoding, name), math.prod(tests.shape))
        for name, tests in scope.list_tests(stage).items()
    ]
    return np.array_equal(proof, threshold_tests.join_proofs(np.array(expected)))


def _derive_key(key: bytes, recoding: Recoding, name: str) -> bytes:
    return key + recoding.compute_digest() + name.encode()


def _to_numbers(content: bytes) -> Floats:
    return np.frombuffer(content, dtype=np.uint8).astype(np.float64)


def _to_bytes(numbers: Floats) -> bytes:
    return numbers.clip(0, 255).astype(np.uint8).tobytes()


def _get_participant(site: Site) -> Participant:
    if site.get_participant is None:
        raise Forbidden("the server asks for keys, but the recipe has no secure aggregation")
    return site.get_participant()


@dataclass(frozen=True)
class ScreeningQuery(SingleQuery):
    """A `Statistic` whose answer has no small count that the server could read at a site with rules."""

    scope: Scope

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        return attach_support(self._answer(site, arguments), ScreeningQuery, Support)

    def _answer(self, site: Site, arguments: Arrays) -> Contribution:
        raise NotImplementedError

    def _count_people(self, site: Site) -> int:
        """Return `Contribution.people`. A site with rules and no complete row withholds like one with a single row."""
        if site.disclosure.has_rules:
            return max(1, self.scope.select_complete(site.train).count_people())
        return site.train.count_people()


class Limits(ScreeningQuery):
    """The first query. Its sum fixes the study's sites, and each site names its limits and offers a public key."""

    name = "screening.limits"
    description = "this site's rules on small counts, and a public key"

    @property
    def summed_shapes(self) -> Shapes:
        return {"sites": ()}

    @property
    def own_shapes(self) -> Shapes:
        return {"limits": (4,), "offer": (OFFER_BYTES,)}

    def _answer(self, site: Site, arguments: Arrays) -> Contribution:
        offer = np.zeros(OFFER_BYTES)
        if site.get_participant is not None:
            from quorate.privacy.secure_aggregation.common.study_key import make_offer

            offer = _to_numbers(make_offer(site.get_participant()))
        own = site.disclosure
        stance = HAS_APPROVED if own._has_true_values else MAY_APPROVE
        limits = np.array([own.has_rules * stance, own.min_cell, own.min_sites, own.min_pair], dtype=np.float64)
        return Contribution({"sites": np.ones(())}, {"limits": limits, "offer": offer}, self._count_people(site))


class Envelopes(ScreeningQuery):
    """The key of the sealed tests, which the first site encrypts for each of the others."""

    name = "screening.key"
    description = "a key that only the study's other sites can decrypt, if this site is the first"

    @property
    def argument_shapes(self) -> Shapes:
        return {"offers": (self.scope.sites, OFFER_BYTES)}

    @property
    def own_shapes(self) -> Shapes:
        return {"envelopes": (self.scope.sites, ENVELOPE_BYTES)}

    def _answer(self, site: Site, arguments: Arrays) -> Contribution:
        from quorate.privacy.secure_aggregation.common.study_key import make_envelopes

        envelopes = np.zeros(self.own_shapes["envelopes"])
        offers = [_to_bytes(each) for each in arguments["offers"]]
        for number, envelope in make_envelopes(_get_participant(site), offers).items():
            envelopes[number] = _to_numbers(envelope)
        return Contribution({}, {"envelopes": envelopes}, 0)


@dataclass(frozen=True)
class SealedTests(ScreeningQuery):
    """The tests of a stage, of which the server learns only the verdicts."""

    stage: int
    description = "random numbers that tell, only together with all other sites', which pooled counts are too small"
    max_queries = MAX_ATTEMPTS

    @property
    def name(self) -> str:
        return f"screening.tests.{self.stage}"

    @property
    def argument_shapes(self) -> Shapes:
        """The proof is that of the stage before."""
        recoding = (count_numbers(self.scope.schema),)
        return {
            "recoding": recoding,
            "proof": threshold_tests.PROOF_SHAPE,
            "envelopes": (self.scope.sites, ENVELOPE_BYTES),
        }

    @property
    def own_shapes(self) -> Shapes:
        return {
            name: threshold_tests.compute_message_shape(math.prod(tests.shape), tests.steps, self.scope.sites)
            for name, tests in self.scope.list_tests(self.stage).items()
        }

    def _answer(self, site: Site, arguments: Arrays) -> Contribution:
        from quorate.privacy.secure_aggregation.common.complete_sums import list_study_sites
        from quorate.privacy.secure_aggregation.common.study_key import open_envelope

        scope = self.scope
        own = _get_participant(site)
        key = open_envelope(own, _to_bytes(arguments["envelopes"][site.number]))
        recoding = Recoding.decode(scope.schema, arguments["recoding"])
        if not recoding.respects(site.disclosure):
            raise Forbidden("the server asks for tests with lower limits than this site's rules have")
        if self.stage != CELLS and not is_proven(scope, own, recoding, CELLS, arguments["proof"]):
            raise Forbidden("the server asks about combinations of categories that may have fewer than `min_cell`")

        sites = list_study_sites(own)
        counts = count_for_tests(scope, recoding.apply(scope.schema, site), self.stage)
        shapes = self.own_shapes
        messages = {}
        for name, tests in scope.list_tests(self.stage).items():
            test_key = _derive_key(key, recoding, name)
            if tests.blocks is not None:
                counts[name] = threshold_tests.shuffle_counts(counts[name], tests.blocks, test_key)
            messages[name] = threshold_tests.encode_counts(
                counts[name], tests.steps, shapes[name][1], test_key, sites.index(own.number), len(sites)
            )
        return Contribution({}, messages, self._count_people(site))


@dataclass(frozen=True)
class OpenTests(ScreeningQuery):
    """The tests of a stage as plain sums, for sites without rules or without secure aggregation.

    For each test, a site adds the share of the threshold that it reaches, and whether it requires the threshold.
    """

    stage: int
    description = "which of this site's categories and pairs of categories have enough people"
    max_queries = MAX_ATTEMPTS

    @property
    def name(self) -> str:
        return f"screening.counts.{self.stage}"

    @property
    def argument_shapes(self) -> Shapes:
        return {"recoding": (count_numbers(self.scope.schema),)}

    @property
    def summed_shapes(self) -> Shapes:
        return {name: (2, *tests.shape) for name, tests in self.scope.list_tests(self.stage).items()}

    def _answer(self, site: Site, arguments: Arrays) -> Contribution:
        has_rules = site.disclosure.has_rules
        recoding = Recoding.decode(self.scope.schema, arguments["recoding"])
        if has_sealed_tests(site) or (has_rules and not recoding.respects(site.disclosure)):
            raise Forbidden("the server asks for counts that may be below `min_cell`")
        summed = {}
        for name, own in count_for_tests(self.scope, recoding.apply(self.scope.schema, site), self.stage).items():
            share = np.minimum(own.counts / own.least, 1.0)
            summed[name] = np.stack([np.floor(share) if has_rules else share, own.is_required])
        return Contribution(summed, {}, self._count_people(site))
