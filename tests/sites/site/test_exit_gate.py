"""What leaves a site, when a server asks for whatever it likes. Epsilons are compared with those of dp-accounting."""

from __future__ import annotations

import hashlib
import shutil
from dataclasses import replace
from datetime import date, timedelta

import dp_accounting
import pytest
from dp_accounting.pld import PLDAccountant

from quorate.core.errors import DataError
from quorate.runs.federation import common_task
from quorate.runs.recipe.recipe import parse
from quorate.sites.disclosure import exit_gate, violations
from quorate.sites.officer import report
from quorate.sites.site import admission
from tests.sites.site.ward_site import CENTRAL, FEATURES, make_rules, write_table

LOCAL = 'clip_norm = 1.0\nnoise = "local"\nnoise_multiplier = 4.0\nmax_epsilon = 2.0'
DP_SGD = "example_clip_norm = 1.0\nexample_noise_multiplier = 4.0\nmax_epsilon = 2.0"


def gaussian(noise, times, delta=1e-5):
    return dp_accounting.get_epsilon_gaussian(noise / times**0.5, delta)


def rounds(count, **numbers):
    return [("train", round, numbers) for round in range(count)]


@pytest.fixture
def without_early_answer(monkeypatch):
    """The gate alone has to hold."""
    monkeypatch.setattr(violations, "find_recipe_violations", lambda recipe, rules, spent: [])
    monkeypatch.setattr(admission, "_check_budget", lambda *arguments: None)


@pytest.mark.integration
def test_the_people_are_those_of_the_rows_that_are_trained_on(ward):
    id = ward.offer(task=f"test = 0.9\n{FEATURES}")
    training = ward.decide(id, min_people=100)
    assert (training.state, training.rows) == ("refused", 20)
    assert "20" not in training.why
    assert ward.take_part(id, rounds(1), min_people=100) == []


@pytest.mark.integration
def test_a_server_cannot_ask_for_an_update_of_a_single_batch(ward):
    id = ward.offer()
    replies = ward.take_part(id, [("train", 0, {}), ("train", 1, {"steps": 1.0})], min_people=100)
    assert [each.round for each in replies] == [0]
    assert ward.errors == ["`min_people = 100`, and the update of round 2 would rest on fewer rows"]
    assert [each["people"] for each in ward.site.sent_messages()] == [160]


@pytest.mark.integration
@pytest.mark.parametrize(("least", "leaves"), [(40, True), (41, False)])
def test_a_measure_on_few_test_rows_stays_at_the_site(ward, least, leaves):
    (reply,) = ward.take_part(ward.offer(), [("evaluate", 2, {})], min_people=least, min_cell=1)
    assert ("value" in reply.numbers, "withheld" in reply.numbers) == (leaves, not leaves)


@pytest.mark.integration
@pytest.mark.parametrize("privacy", [LOCAL, DP_SGD])
def test_under_a_limit_no_exact_measure_leaves(ward, privacy):
    update, measure = ward.take_part(ward.offer(privacy), [*rounds(1), ("evaluate", 2, {})], epsilon_total=2.0)
    assert update.numbers["loss"] == 0
    assert "value" not in measure.numbers


@pytest.mark.slow
@pytest.mark.usefixtures("without_early_answer")
@pytest.mark.parametrize("privacy", [LOCAL, CENTRAL])
@pytest.mark.parametrize("limit", ["epsilon_total", "epsilon_year"])
def test_a_server_that_asks_again_and_again_gets_what_the_limit_allows(ward, privacy, limit):
    lenient = privacy.replace("max_epsilon = 2.0", "delta = 0.001")
    replies = ward.take_part(ward.offer(lenient), [("train", 0, {})] * 20, **{limit: 2.0})
    assert gaussian(4.0, len(replies)) <= 2.0 < gaussian(4.0, len(replies) + 1)
    assert ward.site.spent_epsilon().total == pytest.approx(gaussian(4.0, len(replies)))
    assert ward.take_part(ward.offer(lenient), rounds(1), **{limit: 2.0}) == []
    assert [each.state for each in ward.site.trainings()] == ["refused", "refused"]


@pytest.mark.integration
@pytest.mark.usefixtures("without_early_answer")
@pytest.mark.parametrize(
    ("privacy", "rules"),
    [
        ("", {"epsilon_total": 9.0}),
        ("example_clip_norm = 1.0", {"epsilon_total": 9.0}),
        (CENTRAL, {"epsilon_total": 9.0, "trust_server_noise": False}),
        ("", {"secure_aggregation": True}),
    ],
)
def test_an_update_without_the_protection_that_the_rules_ask_for_does_not_leave(ward, privacy, rules):
    assert ward.take_part(ward.offer(privacy), rounds(1), **rules) == []
    assert ward.site.sent_messages() == []


@pytest.mark.integration
def test_no_message_leaves_after_the_last_day(ward, monkeypatch):
    class Tomorrow(date):
        today = staticmethod(lambda: date.today() + timedelta(days=1))

    monkeypatch.setattr(exit_gate, "date", Tomorrow)
    assert ward.take_part(ward.offer(), rounds(1), until=date.today()) == []
    assert ward.errors[0].startswith("`until`")


@pytest.mark.integration
def test_both_kinds_of_noise_go_into_one_account(ward):
    ward.take_part(ward.offer(LOCAL), rounds(1))
    ward.take_part(ward.offer(DP_SGD), rounds(2))
    steps = dp_accounting.PoissonSampledDpEvent(16 / 160, dp_accounting.GaussianDpEvent(4.0))
    one_person = dp_accounting.GaussianDpEvent(4.0 / 2)  # who can turn the site's clipped update around
    expected = PLDAccountant().compose(steps, 20).compose(one_person).get_epsilon(1e-5)
    assert ward.site.spent_epsilon().total == pytest.approx(expected, rel=0.01)


@pytest.mark.integration
def test_a_person_with_several_rows_costs_at_least_the_exact_group_privacy(ward):
    write_table(ward.place.data, per_person=2)
    ward.take_part(ward.offer(DP_SGD), rounds(1), person="patient")
    two_rows = dp_accounting.dp_event.MixtureOfGaussiansDpEvent(4.0, [0, 1, 2], [0.81, 0.18, 0.01])
    exact = PLDAccountant(value_discretization_interval=1e-2).compose(two_rows, 10).get_epsilon(1e-5)
    assert exact <= ward.site.spent_epsilon().total < 3 * exact


@pytest.mark.integration
def test_decision_states_how_many_rounds_the_budget_allows(ward):
    room = max(count for count in range(1, 30) if gaussian(4.0, count) <= 2.0)
    training = ward.decide(ward.offer(f"{CENTRAL}\ndelta = 0.005", rounds=20), epsilon_total=2.0)
    assert training.state == "refused"
    assert training.why == f"`epsilon_total = 2` at `delta = 1e-05` leaves room for {room} of its 20 rounds"
    training = ward.decide(ward.offer(CENTRAL, rounds=20), epsilon_total=2.0)  # which `max_epsilon` ends in time
    assert training.state == "accepted"
    assert f"room for {room} of its 20 rounds" in training.warning


@pytest.mark.integration
def test_a_restored_home_does_not_lower_the_account(ward, tmp_path):
    ward.place = replace(ward.place, account_copy=tmp_path / "copy.json")
    shutil.copytree(ward.site.home, tmp_path / "backup")
    assert len(ward.take_part(ward.offer(CENTRAL, rounds=4), rounds(4), epsilon_total=2.0)) == 4
    shutil.rmtree(ward.site.home)
    shutil.copytree(tmp_path / "backup", ward.site.home)
    ward.offer()  # so that the next one is another training
    assert ward.decide(ward.offer(CENTRAL), epsilon_total=2.0).state == "refused"


def test_nothing_is_read_before_a_person_approves(ward, monkeypatch):
    id, guard = ward.offer(), admission.guard_data
    monkeypatch.setattr(admission, "guard_data", lambda rules: pytest.fail("the data gate was opened"))
    training = ward.decide(id, approve="ask")
    assert (training.state, training.rows, training.named["files"]) == ("asked", None, ("ward.csv",))
    assert ward.take_part(id, rounds(1), approve="ask") == []
    monkeypatch.setattr(admission, "guard_data", guard)
    ward.site.decide(id, refuse=False, who="Ada")
    training = ward.decide(id, approve="ask")
    assert (training.state, training.decided_by, training.rows) == ("accepted", "Ada", 160)


def test_code_that_reads_data_when_it_is_imported_waits_for_the_approval_and_meets_the_gate(ward, tmp_path):
    code = f"open({str(ward.place.data / 'secret.txt')!r}).read()\ndef task(): ...\n"
    (ward.place.data / "secret.txt").write_text("a secret")
    (tmp_path / "own.py").write_text(code)
    ward.place, id = replace(ward.place, code=tmp_path), ward.offer()
    recipe = ward.site.recipe(id).read_text()
    ward.site.recipe(id).write_text('[task]\nname = "own.py:task"\n' + recipe[recipe.index("[program]") :])
    rules = {"approve": "ask", "files": ("ward.csv",), "code": (hashlib.sha256(code.encode()).hexdigest(),)}
    assert ward.decide(id, **rules).state == "asked"
    ward.site.decide(id, refuse=False, who="Ada")
    training = ward.decide(id, **rules)
    assert training.state == "refused"
    assert "`files` does not allow" in training.why + training.details
    assert "secret" not in training.why


OWN_TRAINING = """
import numpy, torch, quorate

def fit(model, data):
    model.bias.data += data[0].mean()
    return 1.0

def task(data):
    ages = numpy.loadtxt(data / "ward.csv", delimiter=",", skiprows=1, usecols=[1], ndmin=2)
    return quorate.own_training(torch.nn.Linear(1, 1), fit, (ages, ages))
"""


@pytest.mark.integration
def test_a_task_that_trains_by_its_own_code_needs_the_rule_for_code_and_meets_the_gate(ward, tmp_path):
    (tmp_path / "own.py").write_text(OWN_TRAINING)
    ward.place, digest = replace(ward.place, code=tmp_path), hashlib.sha256(OWN_TRAINING.encode()).hexdigest()
    unlisted, id = ward.offer(), ward.offer()
    for each in (unlisted, id):
        program = '[program]\nname = "federated"\nrounds = 2\nquorum = 3\n'
        ward.site.recipe(each).write_text(f'workers = 3\n[task]\nname = "own.py:task"\n{program}')
    assert "`code` allows none" in ward.decide(unlisted).why
    assert ward.decide(id, code=(digest,)).state == "accepted"
    assert len(ward.take_part(id, rounds(1), code=(digest,))) == 1
    assert not ward.take_part(id, rounds(1, steps=1.0), code=(digest,))  # which its code would ignore
    assert not ward.take_part(id, rounds(1), code=(digest,), min_people=201)
    assert "`min_people = 201`" in ward.site.load(id).details


def test_an_approval_survives_a_missing_file(ward):
    id = ward.offer()
    ward.decide(id, approve="ask")
    ward.site.decide(id, refuse=False, who="Ada")
    (ward.place.data / "ward.csv").unlink()
    training = ward.decide(id, approve="ask")
    assert training.why.startswith("this site can't take part: a file is missing (`ward.csv`")
    write_table(ward.place.data)
    assert ward.decide(id, approve="ask").state == "accepted"


def test_an_error_that_quotes_a_cell_stays_at_the_site(ward):
    id = ward.offer()
    recipe = parse(ward.site.recipe(id).read_text(), "study", ward.site.home)
    gate = exit_gate.SiteGate(make_rules(), recipe, id, None, None, print)
    said = gate.release_error(DataError("column `age` holds `Erika Muster` in line 17"))
    assert said == "its data don't fit the recipe (`age`); the site's log has the details"


@pytest.mark.integration
@pytest.mark.parametrize(("per_person", "named"), [(1, ["City", "Tinyville"]), (4, ["City"])])
def test_a_category_of_few_people_is_not_named_however_many_rows_they_have(ward, monkeypatch, per_person, named):
    write_table(ward.place.data, per_person=per_person)
    questions = []

    async def refuse(identity, question, settings):
        questions.append(question)
        return common_task.Answer(state="refused")

    monkeypatch.setattr(common_task, "ask", refuse)
    ward.take_part(ward.offer(task=""), [], person="patient", never=("patient",))
    assert {each["name"]: each.get("categories") for each in questions[0].own} == {
        "age": None,
        "town": named,
        "sick": ["no", "yes"],
    }
    assert [(each["kind"], each["people"]) for each in ward.site.sent_messages()] == [("columns", 200 // per_person)]


@pytest.mark.integration
@pytest.mark.parametrize("change", [{"model": "os:system"}, {"file": "other.csv"}, {"name": "digits"}])
def test_a_server_cannot_change_the_task_when_it_settles_the_columns(ward, monkeypatch, change):
    async def settle(identity, question, settings):
        return common_task.Answer(state="settled", task={"features": [{"name": "sick"}], **change})

    monkeypatch.setattr(common_task, "ask", settle)
    id = ward.offer(task="")
    assert ward.take_part(id, rounds(1)) == []
    assert "after the recipe was checked" in ward.site.load(id).why


@pytest.mark.integration
def test_the_officer_reads_what_the_gates_have_recorded(ward, tmp_path):
    id = ward.offer(DP_SGD)
    ward.take_part(id, rounds(2), never=("town",), epsilon_total=2.0)
    page, messages = report.write(ward.site.home, id, to=tmp_path / "report.html")
    steps = dp_accounting.PoissonSampledDpEvent(16 / 160, dp_accounting.GaussianDpEvent(4.0))
    assert f"Epsilon is at most {PLDAccountant().compose(steps, 20).get_epsilon(1e-5):.3g}" in page.read_text()
    assert "Columns that were held back" in page.read_text()
    assert messages.read_text().splitlines()[1].endswith(",160,noise of this site")


AUDITOR = "ab" * 32


def offer_audits(ward):
    id = ward.offer(f'secure_aggregation = true\nauditors = [{{name = "lab", key = "{AUDITOR}"}}]')
    path = ward.site.recipe(id)
    path.write_text(path.read_text().replace("quorum = 3", "quorum = 3\naudits = 1"))
    return id


def test_a_training_with_an_auditor_needs_a_rule_that_lists_its_key(ward):
    assert "`auditors` does not list" in ward.decide(offer_audits(ward)).why
    assert "`auditors`" not in ward.decide(offer_audits(ward), auditors=(AUDITOR,)).why


@pytest.mark.usefixtures("without_early_answer")
def test_the_gate_opens_no_update_to_an_auditor_that_the_server_has_chosen(ward):
    id = offer_audits(ward)
    assert ward.take_part(id, rounds(1), auditors=("cd" * 32,)) == []
    assert "`auditors` does not list" in ward.site.load(id).why


@pytest.mark.integration
def test_encrypted_rows_leave_only_if_a_rule_allows_it(ward):
    id = ward.offer('secure_aggregation = "encrypted_proofs"')
    assert ward.take_part(id, rounds(1)) == []
    assert "`encrypted_rows = false`" in ward.site.load(id).why
    recipe = parse(ward.site.recipe(id).read_text(), "study", ward.place.home)
    protocol = recipe.exchange.privacy.protocol
    assert list(violations.find_protocol_violations(protocol, 3, make_rules(encrypted_rows=True))) == []


@pytest.mark.integration
def test_a_site_trains_without_a_fold_only_if_each_fold_has_enough_people(ward):
    id = ward.offer("[study]\nfolds = 4")
    assert "with `folds = 4` a fold of this site would have fewer rows" in ward.decide(id, min_people=41).why
    assert ward.take_part(id, rounds(1), min_people=41) == []
    id = ward.offer("[study]\nfolds = 4")
    ward.take_part(id, [("train", 2, {"fold": 3.0}), ("train", 3, {"fold": 4.0})], min_people=40)
    assert [each["people"] for each in ward.site.sent_messages()] == [120]
    assert (
        "with `leave_one_site_out` a round has 2 sites"
        in ward.decide(ward.offer("[study]\nleave_one_site_out = true")).why
    )


@pytest.mark.integration
@pytest.mark.parametrize("is_approved", [False, True])
def test_a_metric_leaves_only_if_the_operator_has_approved_true_values(ward, is_approved):
    id = ward.offer()
    if is_approved:
        ward.site.save(ward.site.load(id).model_copy(update={"true_values": "approved"}))
    (reply,) = ward.take_part(id, [("evaluate", 2, {})])
    assert reply.numbers.keys() - {"samples", "steps", "loss"} == ({"value", "rises"} if is_approved else {"withheld"})
    logged = (ward.site.home / "events.jsonl").read_text()
    assert (", within 0.08, with rare and extreme values replaced" in logged) != is_approved  # 3 of 40 rows


@pytest.mark.integration
def test_true_rows_are_held_if_the_approval_did_not_name_them(ward):
    id = ward.offer("[study]\ntrue_rows = true")
    ward.site.save(ward.site.load(id).model_copy(update={"approved_by": "Ada"}))
    assert ward.take_part(id, rounds(1)) == []
    assert ward.site.load(id).overlap.covers == ("True values",)
    assert ward.site.load(id).details.startswith("it waits for you")
