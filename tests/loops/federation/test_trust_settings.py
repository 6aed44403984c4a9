from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.loops.federation.setup import Settings, Setup
from quorate.loops.federation.trust_settings import describe_protections
from tests.loops.federation.server.stand_ins import AUDITOR

KEYS = tuple(each * 64 for each in "abcd")
MASKS = {"secure_aggregation": True}
PARTIES = {"samples": 9, "workers": 3}
AUDITS = {"audits": 0.25, "auditor": AUDITOR}


def read(given, **more):
    return Settings.from_arguments({"name": "diloco", **given, **more}, None, {})


def test_each_protection_changes_only_its_own_defaults():
    found = [read({}, codec="int4"), read(MASKS), read(MASKS, workers=5), read(AUDITS, codec="identity")]
    assert [(each.workers, each.overlap) for each in found] == [(1, None), (3, None), (5, None), (1, 0)]


@pytest.mark.parametrize(
    ("given", "has_masks"),
    [
        (PARTIES, True),
        (PARTIES | {"workers": 4, "members": KEYS}, True),
        (PARTIES | {"workers": 2}, False),
        (PARTIES | {"secure_aggregation": False, "codec": "int4"}, False),
        ({"workers": 3}, False),
    ],
)
def test_three_parties_with_their_own_data_have_masks_unless_they_refuse(given, has_masks):
    assert read(given).secure_aggregation == has_masks


def test_a_run_that_was_stored_without_masks_names_the_argument_with_which_it_resumes():
    def make_setup(settings):
        shapes = (("w", (2,)),)
        return Setup(settings=settings, dtype="float32", parameters=shapes, statistics=(), buffer_bytes=0, frozen=0)

    stored = make_setup(Settings(workers=3, own_data=True))
    assert "pass secure_aggregation=False" in stored.describe_difference(make_setup(read(PARTIES)))
    assert stored.describe_difference(make_setup(read(PARTIES, secure_aggregation=False))) is None
    two = make_setup(Settings(workers=2, own_data=True))
    assert two.describe_difference(make_setup(read(PARTIES, workers=2))) is None


def test_the_order_of_members_and_repeated_ones_make_no_difference():
    assert read(MASKS, workers=4, members=KEYS[::-1] * 2).members == KEYS


@pytest.mark.parametrize(
    ("says", "cases"),
    [
        ("can't be added under masks", [MASKS | {"codec": "int4"}, AUDITS | {"codec": "int4"}]),
        ("add secure_aggregation=True", [{"members": KEYS}]),
        ("no effect without `audits`", [{"auditor": AUDITOR}, {"tolerance": 0.1}]),
        ("at least 3 `workers`", [MASKS | {"workers": 2}, MASKS | {"workers": 5, "members": KEYS}]),
        ("reads each update", [MASKS | {"aggregator": "median"}]),
        ("secure_aggregation=False", [PARTIES | {"codec": "int4"}]),
        ("`samples` needs `workers`", [{"samples": 9}, {"samples": 9, "secure_aggregation": False}]),
        ("one auditor for all", [{"audits": 0.25}, AUDITS | {"auditor": AUDITOR | {"clients": (0,)}}]),
        ("can replay only", [AUDITS | each for each in ({"name": "streaming_sgd"}, {"fragments": 2}, {"overlap": 1})]),
        ("can't check the speeds", [AUDITS | {"weighting": "equal"}]),
        ("pass Opacus's optimizer", [{"epsilon": 3}]),
        ("as in audits=0.2", [{"audits": 1.5}]),
    ],
)
def test_settings_with_which_a_protection_cannot_work_are_refused(says, cases):
    for given in cases:
        with pytest.raises(RecipeError, match=says):
            read(given)


def test_the_description_promises_only_what_the_settings_give():
    assert describe_protections(read({})) == []
    assert "without `members`" in describe_protections(read(MASKS))[1]
    sums, members, _, audits = describe_protections(read(MASKS | AUDITS, members=KEYS))
    assert "at least 3 workers" in sums
    assert "only the 4 `members`" in members
    assert "`carl` replays each update with a probability of 0.25" in audits
