"""A model that the server has chosen waits for the operator, who approves it by its digest."""

import pytest

from quorate.core._pinned_weights import read_pinned_digest
from quorate.core.files import file_sha256
from quorate.sites.queue.entries import Queue, read_recipe
from quorate.sites.site.rules import Rules
from quorate.sites.site.violations import find_text_violations
from tests.sites.disclosure.federation import Federation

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
