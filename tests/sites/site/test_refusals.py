"""A site's decision is the same whether or not a filter keeps one marked person."""

import random

import pytest

from quorate.sites.disclosure.refusals import FIXED_TEXT
from tests.sites.disclosure.federation import Federation, write_table
from tests.sites.site.ward_site import FEATURES

pytestmark = pytest.mark.integration

DP_SGD = "example_clip_norm = 1.0\nexample_noise_multiplier = 20.0\nmax_epsilon = 2.0"
FILTER = 'rows = {virus = "yes"}\n'
REGRESSION = """
[task]
name = "table"
file = "table.csv"
target = "sick"
{}
[program]
name = "regression"
[privacy]
secure_aggregation = true
"""


def make_rows(seed=0, **marked):
    """Return patients of whom the first is the only one above 90."""
    chance = random.Random(seed)
    rows = [
        {
            "patient": f"P{row}",
            "bed": "abcde"[row % 5] + "klmnopqrstu"[row % 11],
            "age": chance.randint(30, 85),
            "virus": chance.choice(["no", "yes"]),
            "days": chance.randint(5, 900),
            "flag": 0,
            "sick": chance.choice(["no", "yes"]),
        }
        for row in range(120)
    ]
    rows[0] |= {"age": 97, **marked}
    return rows


def decide(ward, task, rows=None, privacy="", **rules):
    write_table(ward.place.data / "ward.csv", rows or make_rows())
    return ward.decide(ward.offer(privacy, task), **{"person": "patient"} | rules)


@pytest.mark.slow
@pytest.mark.parametrize("virus", ["no", "yes"])
@pytest.mark.parametrize(
    ("task", "marked"),
    [
        ('rows = {virus = "yes", age = 97}', {}),
        ('rows = {virus = "yes", age = 97}\ntest_file = "absent.csv"', {}),
        (f'rows = {{virus = "yes", age = 97}}{FEATURES}', {}),
        (FILTER + FEATURES, {"sick": "perhaps"}),
        (FILTER + 'predictors = ["flag"]\ntest = 0.9', {"flag": 1}),
    ],
)
def test_refusal_is_the_same_with_and_without_the_marked_person(ward, task, marked, virus):
    training = decide(ward, task, make_rows(virus=virus, **marked))
    assert (training.state, training.why) == ("refused", FIXED_TEXT)
    assert training.details


def test_frequent_negative_time_is_refused_unless_a_condition_on_the_time_leaves_it_out(ward):
    rows = make_rows(virus="no", days=-1)
    for row in rows[1:5]:
        row |= {"virus": "no", "days": -1}
    assert "negative" in decide(ward, FILTER + 'time = "days"', rows).details
    assert "negative" not in decide(ward, 'rows = {days = {min = 0}}\ntime = "days"', rows).details


@pytest.mark.parametrize("name", ["Patient", "code"])
@pytest.mark.parametrize(
    "task",
    [
        'predictors = ["age", "KEY"]',
        'owner = "KEY"',
        "rows = {KEY = {missing = false}}",
        'categories = {KEY = ["P1"]}',
        FEATURES.replace('"age"', '"KEY"'),
    ],
)
def test_key_of_people_is_refused_under_each_of_its_names(ward, task, name):
    (ward.place.data / "site.toml").write_text('[columns.code]\nfrom = "patient"')
    assert decide(ward, task.replace("KEY", name)).why.startswith("`person` does not allow")


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [
        'predictors = ["bed"]',
        'rows = {bed = {not = ["ak"]}}',
        FEATURES.replace('"age", kind = "number"', '"days", kind = "category", categories = ["5"]'),
    ],
)
def test_column_with_many_values_gives_no_categories(ward, task):
    assert decide(ward, task).why.startswith("`max_levels = 0.33`")
    assert "max_levels" not in decide(ward, task, max_levels=1.0).why


@pytest.mark.parametrize(
    ("task", "marked", "column"), [(FILTER, {}, "virus"), ('owner = "virus"', {}, "virus"), ("", {"sick": ""}, "sick")]
)
def test_budget_allows_exact_counts_only_by_listed_columns(ward, task, marked, column):
    request = (ward, task + FEATURES, make_rows(**marked), DP_SGD)
    assert decide(*request, epsilon_total=2.0).why.startswith(f"`exact_counts` does not list `{column}`")
    assert decide(*request, epsilon_total=2.0, exact_counts=(column,)).state == "accepted"


@pytest.mark.slow
def test_regression_goes_on_without_a_site_that_has_no_complete_rows(tmp_path):
    tables = [make_rows(seed) for seed in range(4)]
    tables[3] = [row | {"days": None} for row in tables[3]]
    recipe = REGRESSION.format('predictors = ["age", "days"]').replace("[privacy]", "cohort = 3\n[privacy]")
    outcome = Federation(tmp_path, tables, person="patient").run(recipe)
    assert outcome.transcript.decisions[3] == ("refused", FIXED_TEXT)
    assert outcome.state == "finished"


@pytest.mark.slow
def test_agreement_shows_no_small_count_and_keeps_a_rare_column(tmp_path):
    tables = [make_rows(seed, days=None) for seed in range(3)]
    for table in tables:
        for row in table[1:5]:
            row["flag"] = 1
    outcome = Federation(tmp_path, tables, person="patient").run(REGRESSION.format(""))
    heard = outcome.transcript
    assert outcome.state == "finished", outcome.why
    assert [each["name"] for each in heard.features] == ["age", "virus", "days", "flag", "sick"]
    assert all((counts.round() % 5 == 0).all() for _, counts in heard.counts)
    assert all(facts.get("samples") != 120 for _, facts in heard.facts)
    assert all(reply.numbers.get("samples") != 120 for reply in heard.replies)


@pytest.mark.slow
@pytest.mark.parametrize("size", [120, 400])
def test_groups_are_not_mistaken_for_codes_but_a_real_code_is_found(tmp_path, size):
    chance = random.Random(0)

    def draw_row():
        numbers = {"days": chance.randint(5, 900), "crp": round(chance.lognormvariate(1, 1), 1)}
        return numbers | {"weight": round(chance.gauss(80, 12), 1), "sick": chance.choice(["no", "yes"])}

    tables = [[draw_row() for _ in range(size)] for _ in range(3)]
    for row in tables[0][:20]:
        row["weight"] = 999
    _, fault = Federation(tmp_path, tables).run_with_true_values(REGRESSION.format("")).why.splitlines()
    assert fault.startswith("`weight` has a value far from the others at site `site-0`.")
