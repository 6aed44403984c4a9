"""The rule `members` holds in counting runs, studies and trainings."""

from __future__ import annotations

import random

import pytest

from quorate.privacy.secure_aggregation.common.vaults import identity
from tests.sites.disclosure.federation import FILE, Federation
from tests.sites.site.ward_site import FEATURES

pytestmark = pytest.mark.integration

TASK = f'[task]\nname = "table"\nfile = "{FILE}"\ntarget = "sick"\n'
STUDY = '[program]\nname = "regression"\n[privacy]\nsecure_aggregation = true\n'
TRAINING = STUDY.replace('"regression"', '"federated"\nrounds = 1\n[optimizer]\nname = "sgd"\nlr = 0.1')
ENCODED = TASK + FEATURES.replace("l2 = 0.01", "")


def pin_sites(folder, count):
    """Return three sites, of which the first pins the keys of the first `count`."""
    chance = random.Random(0)
    rows = [{"age": chance.randint(30, 70), "sick": chance.choice(["no", "yes"])} for _ in range(300)]
    federation = Federation(folder, [rows[site::3] for site in range(3)], real_masks=True)
    keys = tuple(identity(place.home).public.hex() for place in federation.places[:count])
    federation.rules[0] = federation.rules[0].model_copy(update={"members": keys})
    return federation


@pytest.mark.slow
def test_the_keys_that_sites_have_before_any_run_suffice_for_counts_and_study(tmp_path):
    assert pin_sites(tmp_path, 3).run(TASK + STUDY).state == "finished"


@pytest.mark.slow
@pytest.mark.parametrize("text", [TASK + STUDY, ENCODED + STUDY, ENCODED + TRAINING], ids=["counts", "study", "update"])
def test_a_site_leaves_a_run_with_an_unpinned_key(tmp_path, text):
    outcome = pin_sites(tmp_path, 2).run(text)
    assert outcome.state == "refused"
    assert "rule `members` does not list" in outcome.why
