"""Sites score a stored model of a table with its own encoding and threshold."""

import pytest
import torch

import quorate
from quorate.runs import run_folder
from quorate.runs.forecast import check_run
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from tests.engines.federation_lab import create_identities
from tests.runs.federation.table_sites import federated, write_table

TRAINING = """
task = {name = "table", file = "patients.csv", target = "sick", threshold = 0.7}
program = {name = "synchronous_sgd", steps = 10}
optimizer = {name = "sgd", lr = 0.2}
diagnosis = {trials = 0}
"""
EVALUATION = """
workers = 3
task = {name = "table", file = "patients.csv", target = "sick", weights = "model"}
program = {name = "evaluation"}
privacy = {secure_aggregation = true}
"""


@pytest.mark.slow
def test_sites_score_all_rows_as_the_stored_model_predicts_them(tmp_path):
    write_table(tmp_path / "own", 9, factor=1.2)
    more = {run_folder.WITHOUT_REPORT: "a test"}
    simulate(parse(TRAINING, "model", tmp_path), 1, tmp_path / "model", tmp_path / "own", more=more)
    model = quorate.load(tmp_path / "model").model.eval()
    whole = run_folder.read_run_recipe(tmp_path / "model").with_task({"test": 0.0})
    hits = []
    for site in range(3):
        write_table(tmp_path / f"s{site}", site)
        rows = whole.task(tmp_path / f"s{site}").train
        hits.append((model(rows.x).softmax(dim=1)[:, 1] >= 0.7) == rows.y)
    recipe = parse(EVALUATION, "scores", tmp_path)
    assert check_run(recipe, tmp_path / "s0").refusal is None
    of_clients, of_server, _ = federated(tmp_path, create_identities(tmp_path, 3), recipe)
    assert not [each for each in (*of_clients, *of_server) if isinstance(each, Exception)]
    found = run_folder.read(tmp_path / "run")["evaluation"]
    assert found["rows"] == 360
    assert found["measures"]["accuracy"]["value"] == pytest.approx(torch.cat(hits).double().mean().item())
