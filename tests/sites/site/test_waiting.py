"""The server can't tell a held study from one whose rows are refused."""

import pytest

from quorate.sites.disclosure.refusals import FIXED_TEXT, appears_to_wait
from quorate.sites.home.approval import Overlap
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import Site, Training, now
from quorate.sites.site.remedies import add_remedy


@pytest.mark.parametrize("overlap", [None, Overlap(recipe="", files={}, covers=("rows",))])
def test_hold_and_refusal_both_wait_until_a_person_decides(overlap, tmp_path):
    site = Site(tmp_path)
    site.create()
    rules = Rules(tasks=("table",))
    study = Training(
        id="b", name="b", state="refused", decided_by="rules", why=FIXED_TEXT, decided=now(), overlap=overlap
    )
    site.save(study)
    assert not appears_to_wait(site, rules, study)
    site.save(Training(id="a", name="a", offered=study.decided))
    assert appears_to_wait(site, rules, study)
    assert not appears_to_wait(site, rules.model_copy(update={"similar_studies": "allow"}), study)
    assert not appears_to_wait(site, rules, study.model_copy(update={"why": "`never`"}))
    assert not appears_to_wait(site, rules, site.decide("b", refuse=True, who="Ann"))


def test_remedy_follows_from_the_rule():
    assert "(hint: leave out the column;" in add_remedy("`never` does not allow the column `name`")
