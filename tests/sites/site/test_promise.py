"""A site says which of the two promises holds, and a budget keeps the first."""

import html
import math
import runpy
import tomllib
from pathlib import Path

import numpy as np
import polars as pl
import pytest
import tomli_w
import torch
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

from quorate.core.log import Problem
from quorate.network.identity.credentials import ClientIdentity
from quorate.sites.home.promise import PROMISE, WITH_BUDGET, WITHOUT_BUDGET, describe_promise, read_promise
from quorate.sites.home.request import read_request
from quorate.sites.home.site import Setup
from quorate.sites.officer import report
from quorate.sites.pages import site_page
from tests.commands import call
from tests.docs.pages import File, session
from tests.sites.disclosure import federation
from tests.sites.site.requests import offer
from tests.sites.site.ward_site import CENTRAL, make_rules

DOCS = Path(__file__).parents[3] / "docs"
PEOPLE = 300


@pytest.mark.parametrize(
    ("rules", "warns"),
    [({}, True), ({"approve": "ask"}, False), ({"epsilon_total": 1.0}, False), ({"epsilon_year": 1.0}, False)],
)
def test_only_unattended_sites_without_a_budget_get_the_warning_and_both_remedies(rules, warns):
    text = describe_promise(make_rules(**rules))
    for words in ("can reveal a person", 'approve = "ask"', "set a budget"):
        assert (words in text) == warns


@pytest.mark.parametrize("is_trusted", [True, False])
def test_only_a_site_that_trusts_server_noise_says_that_the_server_reads_updates(is_trusted):
    text = describe_promise(make_rules(epsilon_total=1.0, trust_server_noise=is_trusted))
    assert ("the server reads updates" in text) == is_trusted


def test_the_manual_quotes_both_promises():
    page = " ".join((DOCS / "disclosure.md").read_text().replace("**", "").split())
    assert WITH_BUDGET in page
    assert WITHOUT_BUDGET in page


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rules", "said", "unsaid"),
    [({}, "can reveal a person", WITH_BUDGET), ({"epsilon_total": 2.0}, WITH_BUDGET, WITHOUT_BUDGET)],
)
def test_page_log_approval_and_reports_show_the_promise(ward, tmp_path, monkeypatch, capsys, rules, said, unsaid):
    path = tmp_path / "rules.toml"
    path.write_text(tomli_w.dumps({"tasks": ["table"], "approve": "rules", **rules}))
    ward.site.set_up(Setup(rules=str(path)))
    identity = ClientIdentity.load(ward.place.bundle)
    shown = [str(site_page.page(ward.site, path, identity, lambda: True).show()[1])]
    id = ward.offer(CENTRAL)
    ward.site.note("offered", id)
    assert ward.decide(id, **rules).state == "accepted"
    for words in (("log", ward.site.home), ("approve", ward.site.home, id)):
        assert call(monkeypatch, "federation", *words) == 0
        shown.append(capsys.readouterr().out)
    for training in (id, ""):
        shown.append(report.write(ward.site.home, training, to=tmp_path / "report.html")[0].read_text())
    for text in map(html.unescape, shown):
        assert said in text
        assert unsaid not in text


def record_models(monkeypatch):
    """Return a list that receives the server's initial and final parameters, in place of their evaluation."""
    models = []

    async def record(self, server, run, clients, parameters):
        models.extend(clients.training.layout.views(each) for each in (clients.training.initial(), parameters))

    monkeypatch.setattr(federation._Server, "_evaluate", record)
    return models


def count_read_diagnoses(folder, monkeypatch, privacy, **rules):
    """Train a wide model for one round, and count the diagnoses, which are coin flips, that its biases give away."""
    random = np.random.default_rng(0)
    born = random.choice(np.arange(-10_000, 10_000), PEOPLE, replace=False)
    is_ill = random.random(PEOPLE) < 0.5
    rows = [{"born": day, "ill": "yes" if ill else "no"} for day, ill in zip(born, is_ill, strict=True)]
    features = [
        {"name": "born", "kind": "number", "center": 0.0, "scale": 6000.0},
        {"name": "ill", "kind": "category", "categories": ["no", "yes"]},
    ]
    recipe = federation.format_recipe(
        {"target": "ill", "hidden": 20_000, "test": 0.0, "l2": 0.0, "preprocessing": "0.5", "features": features},
        {"name": "federated", "rounds": 1, "cohort": 3, "batch": "full"},
        optimizer={"name": "sgd", "lr": 10.0},
        privacy={"secure_aggregation": True, **privacy},
    )
    models = record_models(monkeypatch)
    outcome = federation.Federation(folder, [rows[site::3] for site in range(3)], **rules).run(recipe)
    if outcome.state == "refused":
        return outcome.why
    assert outcome.state == "finished", outcome.why
    (weights, biases, output_weights, _), (_, trained_biases, *_) = (each.values() for each in models)

    # A unit's bias moves by the summed residuals of all who were born after its kink.
    slope = weights[:, 0]
    outgoing = output_weights[1] - output_weights[0]
    used = (slope > 0) & (outgoing.abs() > 1e-3)
    kinks, order = torch.sort((-biases / slope)[used])
    sums = ((trained_biases - biases) / outgoing)[used][order].numpy()
    scaled = born / 6000
    place = np.searchsorted(kinks.numpy(), scaled / np.sqrt(1 + scaled**2 / 9))  # the smooth limit of inputs
    return int(((sums[place - 1] > sums[place]) == is_ill).sum())


@pytest.mark.slow
def test_a_wide_model_reads_out_no_more_diagnoses_than_the_budget_allows(tmp_path, monkeypatch):
    epsilon = 0.25
    budget = {"epsilon_total": epsilon, "trust_server_noise": False}
    noise = {"example_clip_norm": 1.0, "example_noise_multiplier": 15.0, "max_epsilon": epsilon}
    # Changing a diagnosis removes one row and adds another, so a guess has odds of at most exp(2 epsilon).
    # Hoeffding's inequality gives the margin for a false alarm in 1e6 runs.
    allowed = PEOPLE / (1 + math.exp(-2 * epsilon)) + math.sqrt(PEOPLE * math.log(1e6) / 2)
    exact = count_read_diagnoses(tmp_path / "exact", monkeypatch, {})
    noisy = count_read_diagnoses(tmp_path / "noisy", monkeypatch, noise, **budget)
    assert noisy <= allowed < exact
    for name, weak in {"none": {}, "little": noise | {"example_noise_multiplier": 1.0}}.items():
        assert "epsilon" in count_read_diagnoses(tmp_path / name, monkeypatch, weak, **budget)


@pytest.mark.slow
def test_the_manuals_budget_gives_nearly_the_auc_of_a_pooled_fit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for page in ("tutorials/four-hospitals.md", "sites.md"):
        for step in session((DOCS / page).read_text()):
            if isinstance(step, File):
                Path(step.name).write_text(step.text)
    runpy.run_path("write_tables.py")
    paths = sorted(tmp_path.glob("*/*.csv"))
    rules = tomllib.loads(Path("rules.toml").read_text())
    assert rules == tomllib.loads((DOCS.parent / "examples/federation/rules.toml").read_text())
    del rules["tasks"]
    models = record_models(monkeypatch)
    sites = federation.Federation(tmp_path, [each.read_text() for each in paths], **rules)
    outcome = sites.run(Path("private.toml").read_text())
    assert outcome.state == "finished", outcome.why
    spent = max(place.site.spent_epsilon().total for place in sites.places)
    assert spent == pytest.approx(1.9, abs=0.1)

    random = np.random.default_rng(1)
    new = np.column_stack([random.normal(62, 10, 50_000), random.random((50_000, 2)) < [0.3, 0.5]])
    odds = 0.4 * 1.05 ** (new[:, 0] - 60) * 2.5 ** new[:, 1] * 0.5 ** new[:, 2]
    readmitted = random.random(len(new)) < odds / (1 + odds)
    table = pl.concat(map(pl.read_csv, paths))
    inputs = table.select("age", pl.col("diabetes", "home_visit") == "yes").to_numpy()
    pooled = LogisticRegression().fit(inputs, table["readmitted"].to_numpy())
    baseline = roc_auc_score(readmitted, pooled.decision_function(new))
    weights, _ = models[-1].values()
    age, no_diabetes, diabetes, _, no_visit, visit, _ = (weights[1] - weights[0]).tolist()
    private = roc_auc_score(readmitted, new @ [age / 10, diabetes - no_diabetes, visit - no_visit])
    assert private > baseline - 0.04


def test_each_rule_that_weakens_a_budget_is_named_only_if_it_is_set():
    weakening = {
        "exact_counts": ("ward",),
        "person": "",
        "encrypted_rows": True,
        "auditors": ("a" * 64,),
        "code": ("b" * 64,),
    }
    strict = make_rules(epsilon_total=1.0, person="patient")
    for name, value in weakening.items():
        text = describe_promise(strict.model_copy(update={name: value}))
        assert [each for each in weakening if f"`{each}`" in text] == [name]
        assert WITH_BUDGET in text
        assert "relies on the other sites" in text


def test_only_the_promise_of_an_unattended_site_is_a_problem():
    for approve in ("ask", "rules"):
        text = describe_promise(make_rules(approve=approve))
        assert WITHOUT_BUDGET in text
        assert isinstance(text, Problem) == (approve == "rules")


def test_a_waiting_request_has_the_current_promise_if_the_rules_can_be_read(tmp_path):
    site, training = offer(tmp_path)
    assert read_promise(site) == ""
    path = tmp_path / "rules.toml"
    site.set_up(Setup(rules=str(path)))
    path.write_text("tasks = [")
    assert PROMISE not in read_request(site, training)
    path.write_text('tasks = ["table"]\nepsilon_total = 2.0')
    assert WITH_BUDGET in read_request(site, training)[PROMISE]
    assert PROMISE not in read_request(*offer(tmp_path, state="ended"))
