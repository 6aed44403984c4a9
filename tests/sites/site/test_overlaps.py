"""A site holds a study whose people differ from an earlier one's by a few, until its operator approves it."""

import random
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch

from quorate.core.errors import DataError
from quorate.federated import Request
from quorate.privacy.secure_aggregation.common.pairwise_graph import ABSENT, SURVIVED
from quorate.sites.disclosure.overlaps.guard import Held, OverlapGuard
from quorate.sites.disclosure.overlaps.memory import SLOTS
from quorate.sites.disclosure.refusals import FIXED_TEXT
from quorate.sites.site.admission import Attempt
from quorate.sites.site.event_log import select_events
from quorate.tasks.people.identities import IdentifiedRecords
from quorate.tasks.records import Schema, Variable
from tests.sites.disclosure.federation import Federation, format_recipe
from tests.sites.site.ward_site import FEATURES, make_rules, write_table

pytestmark = pytest.mark.integration

OLDER = FEATURES + "rows = {age = {min = 45}}"
UPDATE = [("train", 0, {})]


def run(ward, task=FEATURES, **rules):
    """Offer a training, send an update if it is accepted, and return its record."""
    id = ward.offer(task=task)
    if ward.decide(id, **rules).state == "accepted":
        ward.take_part(id, UPDATE, **rules)
    return ward.site.load(id)


def answer(ward, people, *columns, sites=(), **rules):
    """Pass a regression's sums through the memory; each column is a function from a person to a category."""
    rules = make_rules(person="patient", **rules)
    training = ward.site.load(ward.offer())
    count = len(people)
    values = np.array([[column(each) for column in columns] for each in people], dtype=float)
    name = f"job {training.id}"  # each study has columns of its own
    schema = Schema((Variable(name, ("a", "b", "c")),) * len(columns), Variable("lab"))
    attempt = Attempt(ward.place, rules, training)
    try:
        recipe, data = attempt.admit()
        rows = np.arange(count)
        origins = data.number_people(map(str, people))[:, 0].numpy()
        records = IdentifiedRecords(values, rows * 1.0, np.full(count, np.nan), rows, rows, origins, origins)
        guard = OverlapGuard(ward.site, rules, training, recipe, data)
        guard.admit_screened(records, schema)
        if sites:
            stages = torch.full((8,), ABSENT, dtype=torch.uint8)
            stages[list(sites)] = SURVIVED
            guard.admit_masks(Request(0, {"stages": (stages,)}, {}, "masks:survivors"))
    finally:
        attempt.close()


@pytest.mark.slow
def test_changed_filter_waits_until_the_operator_has_seen_the_overlap(ward):
    run(ward)
    id = ward.offer(task=OLDER)
    ward.decide(id, approve="ask")
    ward.site.decide(id, refuse=False, who="Ann")
    held = ward.decide(id, approve="ask")
    lines = (ward.place.data / "ward.csv").read_text().splitlines()[1:]
    older = sum(float(line.split(",")[1]) >= 45 for line in lines)
    assert (held.state, held.why) == ("refused", FIXED_TEXT)
    assert f"shares {older} rows with `study`, adds 0 and leaves out {200 - older}" in held.details
    assert select_events(ward.site, 1, False)[-1]["notes"] == [held.details]
    assert not ward.take_part(id, UPDATE)
    ward.site.decide(id, refuse=False, who="Ann")
    assert ward.decide(id).state == "accepted"
    assert ward.take_part(id, UPDATE)
    assert run(ward, OLDER).state == run(ward).state == "ended"


@pytest.mark.slow
@pytest.mark.parametrize("file", ['"./ward.csv"', '"w*.csv"', '["ward.csv"]', '"copy.csv"'])
def test_pending_offer_counts_under_any_name_of_its_table(ward, file):
    shutil.copy(ward.place.data / "ward.csv", ward.place.data / "copy.csv")
    assert ward.decide(ward.offer()).state == "accepted"
    id = ward.offer(task=OLDER)
    path = ward.site.recipe(id)
    path.write_text(path.read_text().replace('"ward.csv"', file))
    assert ward.decide(id).is_waiting
    assert ward.decide(id, similar_studies="allow").state == "accepted"


def test_refused_filter_counts_as_asked(ward):
    refused = run(ward, FEATURES + "rows = {age = {min = 200}}")
    held = run(ward, OLDER)
    assert held.is_waiting
    assert not refused.is_waiting
    assert (held.state, held.why) == (refused.state, refused.why)


@pytest.mark.slow
@pytest.mark.parametrize("person", ["", "patient"])
def test_people_are_recognized_in_a_reordered_table_with_a_new_column(ward, person):
    run(ward, person=person)
    write_table(ward.place.data, rows=202)
    path = ward.place.data / "ward.csv"
    header, *lines = path.read_text().splitlines()
    path.write_text("\n".join(f"{line},new" for line in [header, *reversed(lines)]))
    assert "differ by 2 of the" in run(ward, person=person).details
    write_table(ward.place.data, rows=205)
    assert run(ward, person=person).state == "ended"


def test_gate_holds_the_second_of_two_accepted_splits_and_its_approval_covers_a_repetition(ward):
    tasks = [FEATURES + "test = 0.01", FEATURES + "test = 0"]
    first, second = (ward.offer(task=each) for each in tasks)
    assert ward.decide(first).state == ward.decide(second).state == "accepted"
    assert ward.take_part(first, UPDATE)
    assert not ward.take_part(second, UPDATE)
    ward.site.decide(second, refuse=False, who="Ann")
    write_table(ward.place.data, rows=201)
    assert run(ward, tasks[1]).is_waiting
    write_table(ward.place.data)
    assert run(ward, tasks[1]).state == "ended"


@pytest.mark.slow
def test_regression_waits_if_a_predictor_lacks_one_value(tmp_path):
    chance = random.Random(0)
    tables = [[{name: round(chance.random(), 3) for name in "abcy"} for _ in range(60)] for _ in range(3)]
    tables[0][0]["c"] = None
    federation = Federation(tmp_path, tables)
    recipe = """
        task = {name = "table", file = "table.csv", target = "y", predictors = ["%s"]}
        program = {name = "regression"}
        privacy = {secure_aggregation = true}
    """
    assert federation.run(recipe % "c").state == "finished"
    held = federation.run(recipe % "a")
    assert held.transcript.decisions[0] == ("refused", FIXED_TEXT)
    federation.places[0].site.decide(held.id, refuse=False, who="Ann")
    assert federation.run(recipe % "a").state == "finished"
    assert federation.run(recipe % "b").state == "finished"


@pytest.mark.slow
def test_a_trained_model_may_follow_a_regression_with_missing_values(tmp_path):
    chance = random.Random(0)
    tables = [[{name: round(chance.random(), 3) for name in "aby"} for _ in range(100)] for _ in range(3)]
    tables = [[row | {"b": None} for row in table[:10]] + table[10:] for table in tables]
    federation = Federation(tmp_path, tables)
    assert federation.run(format_recipe({"target": "y"}, {"name": "regression"})).state == "finished"
    program = {"name": "federated", "rounds": 1, "batch": 16}
    settings = {"optimizer": {"name": "sgd", "lr": 0.1}, "study": {"true_rows": False}}
    outcome = federation.run(format_recipe({"target": "y"}, program, **settings))
    assert outcome.state == "finished", [place.site.load(outcome.id).details for place in federation.places]


@pytest.mark.slow
def test_one_approval_covers_the_earlier_studies_of_the_same_people(tmp_path):
    chance = random.Random(0)
    tables = [[{name: round(chance.random(), 3) for name in "aby"} for _ in range(30)] for _ in range(3)]
    tables[0][0]["a"] = 1.1
    federation = Federation(tmp_path, tables)
    for predictors in (["a"], ["a", "b"]):
        federation.run(format_recipe({"target": "y", "predictors": predictors}, {"name": "regression"}))
    recipe = format_recipe({"target": "y", "rows": {"a": {"max": 1}}}, {"name": "regression"})
    held = federation.run(recipe)
    for place in federation.places:
        place.site.decide(held.id, refuse=False, who="Ann")
    assert federation.run(recipe).state == "finished"


@pytest.mark.slow
def test_regression_waits_if_a_number_equals_an_earlier_one_but_for_one_person(tmp_path):
    chance = random.Random(0)
    tables = [[{name: round(chance.random(), 3) for name in "ay"} for _ in range(30)] for _ in range(3)]
    tables = [[row | {"checked": row["a"]} for row in table] for table in tables]
    tables[0][0]["checked"] += 0.1
    federation = Federation(tmp_path, tables)
    first, second = (
        federation.run(format_recipe({"target": "y", "predictors": [name]}, {"name": "regression"}))
        for name in ("a", "checked")
    )
    assert (first.state, second.state) == ("finished", "refused")
    assert "the values of `checked`, and the values of `a`" in federation.places[0].site.load(second.id).details
    assert not [each for each in second.transcript.queries if "regression" in each.statistic.name]


@pytest.mark.parametrize("size", [90, 3 * SLOTS])
def test_person_who_changes_category_is_found(ward, size):
    answer(ward, range(size), lambda person: person % 3)
    with pytest.raises(Held):
        answer(ward, range(size), lambda person: max(person, 1) % 3)


@pytest.mark.parametrize("size", [90, 3 * SLOTS])
def test_three_sets_that_leave_a_few_people_are_found(ward, size):
    answer(ward, range(size), lambda person: person % 2)
    answer(ward, range(40))
    for gap in (1, 4):
        with pytest.raises(Held) as held:
            answer(ward, range(40 + gap, size))
        assert f"isolates {gap} of the people" in held.value.hint
    answer(ward, range(45, size))


def test_small_categories_and_those_that_are_near_within_a_study_are_no_cause(ward):
    people = range(120)
    answer(ward, people, lambda person: person < 2)
    answer(ward, people, lambda person: person in (1, 2))
    answer(ward, people, lambda person: person < 50)
    answer(ward, people, lambda person: person < 50, lambda person: person < 52)
    chance = random.Random(0)
    for _ in range(20):
        answer(ward, people, lambda person: chance.choices(range(3), [60, 37, 3])[0])


def test_sum_of_the_same_people_with_one_more_site_is_held(ward):
    answer(ward, range(50), sites=range(3))
    answer(ward, range(50), sites=range(3))
    with pytest.raises(Held):
        answer(ward, range(50), sites=range(4))
    answer(ward, range(50), sites=range(6))
    answer(ward, range(50), sites=range(4), site_sums=True)


@pytest.mark.parametrize("pattern", ["index.json", "hashes.bin", "*.npz"])
def test_damaged_memory_refuses_with_a_hint(ward, pattern):
    answer(ward, range(50))
    for path in (ward.site.home / "people").glob(pattern):
        assert not path.stat().st_mode & 0o077
        path.write_bytes(path.read_bytes()[:-8])
    with pytest.raises(DataError, match="is damaged"):
        answer(ward, range(49))
    assert "restore the folder" in run(ward).details


def test_filters_in_a_home_of_0_4_count(ward):
    shutil.copytree(Path(__file__).parents[2] / "released/v0_4/north-home", ward.site.home, dirs_exist_ok=True)
    spent = ward.site.spent_epsilon()
    (ward.place.data / "stays.csv").symlink_to("ward.csv")
    assert "differ from those of `finished`" in run(ward, OLDER).details
    assert ward.site.spent_epsilon() == spent


def test_run_that_began_without_a_memory_continues(ward):
    begun = run(ward)
    shutil.rmtree(ward.site.home / "people")
    assert run(ward, FEATURES + "test = 0").state == "ended"
    write_table(ward.place.data, rows=202)
    assert ward.take_part(begun.id, [("train", 1, {})])


@pytest.mark.slow
@pytest.mark.parametrize("virus", ["yes", "no"])
def test_wait_does_not_tell_whether_the_person_without_a_value_meets_the_filter(ward, virus):
    lines = [f"{row},{('no', 'yes')[row % 2]},{('no', 'yes')[row < 60]}" for row in range(100)]
    (ward.place.data / "ward.csv").write_text("\n".join(["age,sick,virus", *lines, f",no,{virus}"]))
    task = FEATURES + 'rows = {virus = "yes"}\ntest = 0'
    assert run(ward, task).state == "ended"
    id = ward.offer(task=task)
    path = ward.site.recipe(id)
    text = path.read_text().replace("l2 = 0.01", "").replace('model = "linear"', "")
    path.write_text(text.partition("[program]")[0] + '[program]\nname = "regression"')
    assert "the whole table's usable rows in `study`, differ by 1" in ward.decide(id, site_sums=True).details
