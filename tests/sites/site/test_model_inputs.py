"""What a server can read from a site's updates. Expected values are gradients of a linear model, computed by hand."""

import hashlib
from dataclasses import replace

import numpy as np
import polars as pl
import pytest
import tomli_w

from quorate.runs import run_folder
from quorate.runs.result_text import describe_briefly
from quorate.sites.disclosure.exit_gate import SiteGate
from tests.commands import call
from tests.sites.disclosure.federation import FILE, Federation, format_recipe

pytestmark = pytest.mark.integration

ROWS = 65
SICK = {"name": "sick", "kind": "category", "categories": ["no", "yes"]}
AGE = {"name": "age", "kind": "number", "center": 50.0, "scale": 10.0}
JOB = {"name": "job", "kind": "category", "categories": ["clerk", "nurse", "pilot"]}
DOSE = {"name": "dose", "kind": "number"}
LOCAL_NOISE = {"clip_norm": 1.0, "noise": "local", "noise_multiplier": 4.0, "max_epsilon": 2.0}


def make_table(**marked):
    """Return columns that need no repair, except for the given values of the first row."""
    chance = np.random.default_rng(0)
    table = {
        "age": chance.choice([40.5, 45.5, 55.5, 60.5], ROWS).tolist(),
        "job": ["nurse"] * 45 + ["clerk"] * 20,
        "dose": [1.5] * ROWS,
        "sick": ["yes", *chance.choice(["no", "yes"], ROWS - 1, p=[0.7, 0.3]).tolist()],
    }
    table["stated_age"] = list(table["age"])
    for name, value in marked.items():
        table[name][0] = value
    return table


def make_recipe(features, **tables):
    task = {"name": "table", "file": FILE, "target": features[-1]["name"], "model": "linear", "features": features}
    recipe = {
        "task": task | {"test": 0.0, "l2": 0.0},
        "program": {"name": "federated", "rounds": 2, "batch": "full", "quorum": 3},
        "optimizer": {"name": "sgd", "lr": 1.0},
    }
    for name, settings in tables.items():
        recipe[name] = recipe.get(name, {}) | settings
    return recipe


@pytest.fixture
def ask(ward, monkeypatch):
    """A function that returns the updates that leave a site, each from parameters of 0."""
    updates = []
    release = SiteGate.release_reply

    def record(gate, task, compute):
        memory, reply = release(gate, task, compute)
        updates.append(reply.messages["update"][0].double().numpy())
        return memory, reply

    def run(table, recipe, requests=({},), before=lambda id: None, **rules):
        updates.clear()
        pl.DataFrame(table).write_csv(ward.place.data / FILE)
        id = ward.offer()
        ward.site.recipe(id).write_text(tomli_w.dumps(recipe | {"workers": 3}))
        before(id)
        ward.take_part(
            id, [("train", round, numbers) for round, numbers in enumerate(requests)], similar_studies="allow", **rules
        )
        run.why = ward.site.load(id).why
        return list(updates)

    monkeypatch.setattr(SiteGate, "release_reply", record)
    return run


def compute_gradient(table, weight_of_sick=1.0):
    """Return the gradient at 0 of the cross-entropy with the features `AGE`, `JOB` and `SICK`."""
    jobs = np.equal.outer(table["job"], [*JOB["categories"], "other"])
    x = np.column_stack([(np.array(table["age"]) - 50) / 10, jobs])
    classes = np.equal.outer(table["sick"], SICK["categories"])
    weights = classes @ [1.0, weight_of_sick]
    residuals = (0.5 - classes) * weights[:, None] / weights.sum()
    return np.concatenate([(residuals.T @ x).ravel(), residuals.sum(axis=0)])


def test_with_min_cell_1_the_weight_of_the_only_pilot_tells_the_diagnosis(ask):
    table = make_table(job="pilot")
    (update,) = ask(table, make_recipe([AGE, JOB, SICK], study={"min_cell": 1}), min_cell=1)
    assert update == pytest.approx(compute_gradient(table), abs=1e-6)
    assert update[3] * ROWS == pytest.approx(0.5)


def test_true_rows_are_trained_on_only_after_an_approval_that_names_them(ask, ward):
    table = make_table(job="pilot", age=97.0)
    recipe = make_recipe([AGE, JOB, SICK], study={"true_rows": True})

    def approve_without_the_question(id):
        ward.site.save(ward.site.load(id).model_copy(update={"approved_by": "Jane", "decided_by": "Jane"}))

    def approve(id):
        assert "on its true rows" in ward.decide(id).warning
        ward.site.decide(id, refuse=False)

    assert not ask(table, recipe)
    assert not ask(table, recipe, before=approve_without_the_question)
    assert "operator approves" in ask.why
    (update,) = ask(table, recipe, before=approve)
    assert update == pytest.approx(compute_gradient(table), abs=1e-6)


def test_a_budget_refuses_true_rows_if_only_the_server_adds_noise(ask):
    recipe = make_recipe([AGE, JOB, SICK], study={"true_rows": True}, privacy=LOCAL_NOISE | {"noise": "central"})
    assert not ask(make_table(), recipe, epsilon_total=2.0)
    assert "`true_rows` needs noise" in ask.why


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tables", "is_changed"),
    [
        ({}, True),
        ({"study": {"true_rows": True}}, False),
        ({"privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 4.0}}, False),
    ],
)
def test_summary_and_card_of_a_sites_model_say_whether_rows_were_changed(ward, monkeypatch, tables, is_changed):
    pl.DataFrame(make_table()).write_csv(ward.place.data / FILE)
    id = ward.offer()
    ward.site.recipe(id).write_text(tomli_w.dumps(make_recipe([AGE, JOB, SICK], **tables) | {"workers": 3}))
    ward.decide(id)
    ward.site.decide(id, refuse=False)
    assert ward.take_part(id, [("evaluate", 0, {})])
    (model,) = ward.site.home.rglob("model")
    facts = run_folder.read(model)
    assert call(monkeypatch, "export", model, "--format", "torch-export", "--standalone") == 0
    (card,) = model.glob("*.md")
    for text in (card.read_text(), " ".join(describe_briefly(facts["result"] | {"run": model}, facts, None))):
        assert ("on changed rows" in text) == is_changed


@pytest.mark.parametrize("job", ["pilot", "diver", None])
def test_a_rare_listed_other_or_missing_category_counts_as_the_most_frequent(ask, job):
    (update,) = ask(make_table(job=job), make_recipe([AGE, JOB, SICK]))
    assert update == pytest.approx(compute_gradient(make_table()), abs=1e-6)


def test_many_rows_of_one_person_do_not_make_a_category_frequent(ask):
    table = make_table() | {"patient": ["P0"] * 7 + [f"P{row}" for row in range(7, ROWS)]}
    table["job"][:7] = ["pilot"] * 7
    (update,) = ask(table, make_recipe([AGE, JOB, SICK]), person="patient")
    assert update[3] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("features", "marked", "ordinary"),
    [
        ([AGE, SICK], {"age": 97.0}, {"age": 60.5}),
        ([AGE | {"center": 90.0, "scale": 1e-9}, SICK], {"age": 97.0}, {}),
        ([AGE | {"center": 51.0, "scale": 1e-9}, SICK], {"age": 51.5}, {"age": 50.5}),
        ([DOSE | {"missing": True}, SICK], {"dose": None}, {}),
        ([DOSE, SICK], {"dose": None}, {}),
        ([DOSE | {"center": 1.5}, SICK], {"dose": 7.0}, {}),
        ([JOB, AGE], {"age": 1e4}, {"age": 60.5}),
        ([AGE, JOB], {"job": "pilot"}, {}),
    ],
    ids=["outlier", "oldest", "step", "indicator", "missing", "rare number", "target", "class"],
)
def test_one_marked_person_gives_the_same_update_as_none(ask, features, marked, ordinary):
    recipe = make_recipe(features, study={"true_rows": False})
    (with_one,) = ask(make_table(**marked), recipe)
    (with_none,) = ask(make_table(**ordinary), recipe)
    assert with_one == pytest.approx(with_none, abs=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("other_columns", [0, 80])
def test_two_columns_that_differ_in_one_person_get_the_same_gradient(ask, other_columns):
    others = {f"gene {each}": np.random.default_rng(each).normal(size=ROWS) for each in range(other_columns)}
    features = [AGE, AGE | {"name": "stated_age"}, *(DOSE | {"name": name} for name in others), SICK]
    (update,) = ask(make_table(stated_age=52.0) | others, make_recipe(features))
    assert update[0] == pytest.approx(update[1], abs=1e-6)
    assert update[0] != 0


@pytest.mark.parametrize(("batch", "weight"), [(16, 1.0), (1, 1.0), (16, 50.0)])
def test_with_a_tiny_learning_rate_each_round_gives_the_gradient_of_all_rows(ask, batch, weight):
    settings = {"task": {"class_weights": {"yes": weight}}, "program": {"batch": batch}, "optimizer": {"lr": 1e-8}}
    first, second = ask(make_table(), make_recipe([AGE, JOB, SICK], **settings), [{}, {}])
    steps = {16: 5, 1: 13}[batch]
    for update in (first, second):
        assert update / (1e-8 * steps) == pytest.approx(compute_gradient(make_table(), weight), abs=1e-5)


def test_a_step_limit_gives_whole_epochs_or_nothing(ask, ward):
    recipe = make_recipe([AGE, JOB, SICK], program={"batch": 16, "epochs": 2}, optimizer={"lr": 1e-8})
    (update,) = ask(make_table(), recipe, [{"steps": 7.0}, {"steps": 4.0}])
    assert update / 5e-8 == pytest.approx(compute_gradient(make_table()), abs=1e-5)
    assert "a part of an epoch" in ward.errors[0]


def test_updates_with_and_without_a_fold_do_not_differ_by_a_few_pilots(ask):
    table = make_table()
    table["job"][:5] = ["pilot"] * 5
    updates = ask(table, make_recipe([AGE, JOB, SICK], study={"folds": 2}), [{}, {"fold": 0.0}, {"fold": 1.0}])
    assert [each[3] for each in updates] == [0, 0, 0]


def test_a_recipe_cannot_lengthen_a_clipped_tail_by_one_person(ask):
    table = make_table() | {"age": np.linspace(20.25, 90.25, ROWS)}
    (update,) = ask(table, make_recipe([AGE, JOB, SICK], study={"min_cell": 6}))
    clipped = table | {"age": table["age"].clip(table["age"][9], table["age"][-10])}
    assert update == pytest.approx(compute_gradient(clipped), abs=1e-6)


def test_an_update_without_steps_does_not_leave(ask, ward):
    assert ask(make_table(), make_recipe([AGE, SICK]), [{"steps": 0.0}]) == []
    assert ward.errors[0].startswith("`min_sites = 3`")


@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        ({"task": {"class_weights": {"yes": 1e9}}}, "`class_weights`"),
        ({"task": {"l2": 1.0}, "program": {"batch": 16}}, "last batches"),
        ({"task": {"features": [AGE, AGE | {"center": 51.0}, SICK]}}, "twice"),
        ({"program": {"audits": 1}}, "`audits`"),
        ({"privacy": {"example_clip_norm": 9.0, "example_noise_multiplier": 0.001}}, "`epsilon_total`"),
    ],
)
def test_what_cannot_be_repaired_is_refused(ask, tables, reason):
    assert ask(make_table(), make_recipe([AGE, SICK], **tables)) == []
    assert "`min_cell = 5`" in ask.why
    assert reason in ask.why


def test_a_task_with_hashed_categories_is_refused(ask):
    recipe = make_recipe([SICK]) | {"task": {"name": "clicks", "file": FILE}}
    assert ask(make_table(), recipe, tasks=("clicks",)) == []
    assert "`min_cell = 1`" in ask.why


def test_token_noise_does_not_switch_the_repair_off(ask):
    privacy = {"clip_norm": 1.0, "noise_multiplier": 0.001}
    (update,) = ask(make_table(job="pilot"), make_recipe([AGE, JOB, SICK], privacy=privacy))
    assert update[3] == 0


@pytest.mark.slow
@pytest.mark.parametrize("site_sums", [False, True])
def test_a_column_that_names_the_site_is_trained_only_with_site_sums(tmp_path, site_sums):
    names = ["north", "south", "west"]
    tables = [pl.DataFrame(make_table() | {"hospital": [name] * ROWS}).write_csv() for name in names]
    hospital = {"name": "hospital", "kind": "category", "categories": names}
    recipe = make_recipe([hospital, AGE, SICK], task={"test": 0.2}, privacy={"secure_aggregation": True})
    outcome = Federation(tmp_path, tables, site_sums=site_sums).run(tomli_w.dumps(recipe))
    if not site_sums:
        assert outcome.state == "refused"
        assert "`hospital`" in outcome.why
        assert "`site_sums = true`" in outcome.why
        assert not outcome.transcript.rounds[1:]
        return
    assert outcome.state == "finished", outcome.why
    before, after, *_ = outcome.transcript.rounds
    assert (before.parameters - after.parameters)[:3].all()


@pytest.mark.slow
@pytest.mark.parametrize(("beds", "state"), [((300, 300, 300), "finished"), ((100, 300, 800), "refused")])
def test_absent_flags_and_common_constants_name_no_site_but_its_size_does(tmp_path, beds, state):
    tables = []
    for site in range(3):
        flags = [int(site > 0 and row % 4 == 0) for row in range(ROWS)]
        smokers = ["yes" if site > 0 and row % 3 == 0 else "no" for row in range(ROWS)]
        more = {"flag": flags, "smoker": smokers, "country": ["Peru"] * ROWS, "beds": [beds[site]] * ROWS}
        tables.append(pl.DataFrame(make_table() | more).write_csv())
    program = {"name": "federated", "rounds": 1, "batch": 16}
    recipe = format_recipe(
        {"target": "sick", "predictors": ["age", *more]}, program, optimizer={"name": "sgd", "lr": 0.1}
    )
    outcome = Federation(tmp_path, tables).run(recipe)
    assert outcome.state == state, outcome.why


def test_a_column_whose_other_value_is_rare_is_still_trained(tmp_path):
    table = pl.DataFrame(make_table() | {"smoker": ["yes"] + ["no"] * (ROWS - 1)}).write_csv()
    smoker = {"name": "smoker", "kind": "category", "categories": ["no", "yes"]}
    recipe = make_recipe([smoker, AGE, SICK], privacy={"secure_aggregation": True})
    before, after, *_ = Federation(tmp_path, [table] * 3).run(tomli_w.dumps(recipe)).transcript.rounds
    assert (before.parameters != after.parameters)[:2].tolist() == [True, False]


ALGORITHM = """
from dataclasses import dataclass
from quorate.federated.algorithms import Averaging, Outcome

@dataclass(frozen=True)
class Own(Averaging):
    sends_one_update = True
    trains_once = True

    def says(self, parameters, layout):
        return dict.fromkeys({names}, parameters)

    def client(self, memory, given, local):
        yield local.work(given["parameters"])
        trained = yield local.work(given["parameters"])
        return Outcome(memory, dict.fromkeys({names}, given["parameters"] + trained.loss), {numbers})
"""


def ask_own_algorithm(ask, ward, privacy, names=("update",), numbers="{}"):
    code = ALGORITHM.format(names=names, numbers=numbers)
    ward.place = replace(ward.place, code=ward.place.home.with_name("code"))
    ward.place.code.mkdir()
    (ward.place.code / "own.py").write_text(code)
    recipe = make_recipe([AGE, SICK], algorithm={"name": "own.py:Own"}, privacy=privacy)
    return ask(make_table(), recipe, code=(hashlib.sha256(code.encode()).hexdigest(),), epsilon_total=2.0)


@pytest.mark.parametrize("name", ["steps", "samples", "other"])
def test_under_a_budget_an_algorithm_sends_no_numbers_of_its_own(ask, ward, name):
    assert ask_own_algorithm(ask, ward, LOCAL_NOISE, numbers=f"dict({name}=trained.loss)") == []
    assert "numbers that no noise protects" in ask.why


def test_the_noise_of_the_server_does_not_pay_for_a_second_update(ask, ward):
    assert ask_own_algorithm(ask, ward, LOCAL_NOISE | {"noise": "central"}, names=("update", "other")) == []
    assert "only one of the algorithm's updates" in ask.why


def test_dp_sgd_charges_each_local_training_and_hides_its_loss(ask, ward):
    privacy = {"example_clip_norm": 1.0, "example_noise_multiplier": 8.0, "max_epsilon": 2.0}
    (update,) = ask_own_algorithm(ask, ward, privacy)
    assert not update.any()
    assert sum(each.times for each in ward.place.open_account().read().values()) == 2
