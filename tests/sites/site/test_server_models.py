"""A model that the server has chosen waits for the operator, who approves it by its digest."""

import pytest
import torch
from safetensors.torch import save_file

from quorate.core.files import file_sha256
from quorate.core.pinned_weights import read_pinned_digest
from quorate.runs.recipe.recipe import parse
from quorate.sites.disclosure.violations import find_text_violations
from quorate.sites.home.rules import Rules
from quorate.sites.queue.entries import Queue, read_recipe
from tests.sites.disclosure.federation import Federation
from tests.sites.disclosure.operators import approve_requests

FEATURES = 'features = [{name = "age", kind = "number"}, {name = "stay", kind = "number"}]'
EVALUATION = 'program = {name = "evaluation"}'
TRAINING = 'program = {name = "federated", rounds = 1}\noptimizer = {name = "sgd", lr = 0.1}'
TASK = """
privacy = {secure_aggregation = true}
[task]
name = "table"
file = "table.csv"
target = "stay"
weights = "../model.safetensors"
"""


def create_federation(folder, **rules):
    (folder / "model.safetensors").write_bytes(b"never read before an approval")
    return Federation(folder, ["age,stay\n"] * 3, **rules)


@pytest.mark.integration
@pytest.mark.parametrize(("program", "risk"), [(EVALUATION, "Its metrics"), (TRAINING, "its update")])
def test_the_operator_is_told_the_risk_and_earlier_models(tmp_path, program, risk):
    federation = create_federation(tmp_path)
    outcomes = [federation.run(program + TASK + FEATURES) for _ in range(2)]
    assert [each.state for each in outcomes] == ["asked", "asked"]
    first, second = (federation.places[0].site.load(each.id) for each in outcomes)
    assert risk in first.warning
    assert "`study-1`" in second.warning
    assert file_sha256(tmp_path / "model.safetensors") in first.request["Model from the server"]
    assert ("an update" in first.request["What may leave"]) == (program == TRAINING)


def test_a_privacy_budget_refuses_an_evaluation(tmp_path):
    outcome = create_federation(tmp_path, epsilon_total=5.0).run(EVALUATION + TASK + FEATURES)
    assert outcome.state == "refused"
    assert "epsilon_total" in outcome.why


def test_a_table_needs_the_encoding_of_its_model(tmp_path):
    assert "needs the encoding" in create_federation(tmp_path).run(EVALUATION + TASK).why


def test_weights_without_a_digest_are_refused():
    whole = {"task": {"name": "table", "weights": "model.safetensors"}}
    assert any(find_text_violations(whole, Rules(tasks=("table",)), None))


def test_a_queue_keeps_the_submitted_weights(tmp_path):
    (tmp_path / "queue").mkdir()
    (tmp_path / "model.safetensors").write_bytes(b"submitted")
    (tmp_path / "first.toml").write_text(EVALUATION + TASK.replace("../", ""))
    Queue(tmp_path / "queue").submit(tmp_path / "first.toml")
    (tmp_path / "model.safetensors").write_bytes(b"changed")
    weights = read_recipe(tmp_path / "queue" / "first.toml")[1]["task"]["weights"]
    copy = tmp_path / "queue" / weights / "parameters.safetensors"
    assert copy.read_bytes() == b"submitted"
    assert read_pinned_digest(weights) == file_sha256(copy)


@pytest.mark.integration
def test_approved_weights_are_trained_within_the_privacy_budget(tmp_path, monkeypatch):
    table = "age,stay\n" + "".join(f"{row / 100},{row % 17 / 10}\n" for row in range(100))
    federation = Federation(tmp_path, [table] * 3, epsilon_total=5.0)
    noise = "example_clip_norm = 1.0, example_noise_multiplier = 3.0, max_epsilon = 2.0"
    text = (TRAINING + TASK + FEATURES).replace("true", f"true, {noise}")
    with torch.random.fork_rng():
        model = parse(text.replace("weights =", "#"), "start", tmp_path).task(federation.places[0].data).model()
    save_file(model.state_dict(), tmp_path / "model.safetensors")
    outcome = federation.run(text)
    assert outcome.state == "asked", outcome.why

    async def download(*arguments):
        return tmp_path / "model.safetensors"

    approve_requests(monkeypatch)
    monkeypatch.setattr("quorate.runs.federation.server_weights.download", download)
    outcome = federation.run(text)
    assert outcome.state == "finished", outcome.why
    assert 0 < federation.places[0].site.spent_epsilon().total < 5
    assert "epsilon_total" in federation.run(text.replace("= 2.0", "= 6.0")).why
