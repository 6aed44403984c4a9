"""With which category a small one is counted, and what the verdicts tell about it."""

import numpy as np
import pytest

from quorate.runs.report.study.coefficients import build_forest
from quorate.statistics.results import Study
from quorate.statistics.screening.merging import Merges
from quorate.statistics.screening.remedies import Remedies
from quorate.tasks.records import Variable
from tests.sites.disclosure.federation import Federation, format_recipe
from tests.statistics.screening.wards import PILOT, ROWS, Wards


@pytest.mark.parametrize(
    ("order", "failed", "rare", "levels"),
    [
        ("", [3, 4], [3, 4], [0, 1, 2, 0, 0]),
        ("", [0, 4], [4], [1, 1, 2, 3, 1]),
        ("", [2, 3, 4], [4], [0, 1, 4, 4, 4]),
        ("", [2, 3, 4], [3, 4], [0, 1, 0, 0, 0]),
        ("", [3], [3], [0, 1, 2, 4, 4]),
        ("cabd", [3], [3], [0, 1, 2, 1, 4]),
        ("cabd", [2, 3], [2, 3], [0, 1, 0, 1, 4]),
        ("abcd", [2, 3], [], [0, 1, 2, 2, 4]),
        ("abcd", [2, 3], [3], [0, 1, 1, 1, 4]),
        ([*"abcd", ""], [4], [4], [0, 1, 2, 3, 3]),
    ],
)
def test_failed_levels_get_their_hosts(order, failed, rare, levels):
    merges = Merges(Variable("x", tuple("abcd"), _order=tuple(order)))
    merges.merge(failed, rare)
    assert merges.levels == levels


def test_an_ordered_category_moves_only_to_its_other_neighbour():
    merges = Merges(Variable("x", tuple("abcd"), _order=tuple("abcd")))
    merges.merge([1], [1])
    assert merges.move_guests(0)
    assert not merges.move_guests(2)
    assert merges.levels[1] == 2


@pytest.mark.slow
@pytest.mark.parametrize("job", [PILOT, PILOT + 1])
@pytest.mark.parametrize("dosed_clerks", [0, 2])
def test_no_verdict_tells_the_dose_or_the_outcome_of_a_stray(monkeypatch, job, dosed_clerks):
    verdicts = []
    apply = Remedies.apply

    def record(self, stage, failed):
        verdicts[-1].append({name: each.tolist() for name, each in failed.items()})
        apply(self, stage, failed)

    monkeypatch.setattr(Remedies, "apply", record)
    for value in (0, 1):
        verdicts.append([])
        wards = Wards()
        wards.order = ()
        wards.set_pilots([])
        wards.job[0] = job
        wards.dose = np.arange(ROWS) % 2.0 * (wards.job != 0)
        wards.dose[np.flatnonzero(wards.job == 0)[:dosed_clerks]] = 1
        wards.dose[0] = wards.died[0] = value
        recoding = wards.screen().recoding
        assert recoding.levels[1] == (0, 1, 2, 1, 1)
        assert recoding.is_dropped(2) == bool(dosed_clerks)
    assert verdicts[0] == verdicts[1]


@pytest.mark.integration
@pytest.mark.parametrize(("pilots", "is_large"), [(49, False), (50, True)])
def test_a_large_category_with_few_events_is_not_merged(pilots, is_large):
    wards = Wards()
    rows = [*range(45), *range(45, 60, 3)][:pilots]  # sites count in steps of 5
    wards.set_pilots(rows)
    wards.died[rows] = 0
    screening = wards.screen()
    assert screening.recoding.is_dropped(1) == is_large
    assert ("`pilot` has fewer than 5" in screening.warnings[0]) == is_large


@pytest.mark.integration
@pytest.mark.parametrize("reference", ["nurse", "pilot"])
def test_a_merged_reference_stays_the_reference_and_is_named_by_all_its_parts(reference):
    wards = Wards()
    wards.set_pilots([0])
    wards.screen(program={"reference": {"job": reference}})
    forest = build_forest(Study(sites={}, target="died"), wards.summarize())
    assert [row.label for row in forest.rows if row.kind == "member"] == ["nurse or pilot", "clerk", "farmer"]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["recipe", "site file"])
def test_sites_with_rules_merge_neighbours_and_find_a_host_that_suits_the_formula(tmp_path, source):
    chance = np.random.default_rng(0)
    states = ["fully alert", "drowsy", "unconscious"]
    rows = []
    for number in range(600):
        kind = "abc"[number // 200]
        age = chance.uniform(30, 60 if kind == "a" else 90)
        rows.append({"state": chance.choice(states[:2]), "kind": kind, "age": age, "y": chance.integers(2)})
    for row in rows[300:318]:
        row.update(state="unconscious", y=1)
    rows[0]["kind"] = "z"
    task = {"formula": "y ~ state + kind + I(age > 65)"}
    site_file = '[columns.state]\nvalues = {F = "fully alert", D = "drowsy", U = "unconscious"}'
    if source == "recipe":
        task["categories"] = {"state": states}
        site_file = ""
    federation = Federation(tmp_path, [rows[site::3] for site in range(3)], site_file=site_file)
    outcome = federation.run(format_recipe(task, {"name": "regression"}))
    assert outcome.state == "finished", outcome.why
    references = {each.category: each.reference for each in outcome.study.regression.coefficients if each.reference}
    assert references == {"fully alert": "drowsy or unconscious", "b": "a", "c": "a"}
    assert "`kind[b]`" in " ".join(outcome.study.notes)
