"""The absent sites for which a study waits."""

from types import SimpleNamespace

from quorate.sites.queue.board import Tally
from quorate.sites.queue.serve import _list_awaited


def test_study_without_a_cohort_also_waits_for_sites_that_left_long_ago():
    study = SimpleNamespace(_is_study=True, _has_cohort=False)
    tally = Tally(willing=[0, 1, 2], undecided=[], asking=[], refusing={}, absent=[3, 4], _just_left=[4])
    assert _list_awaited(study, tally) == [3, 4]
