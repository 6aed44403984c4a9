"""Local steps in whole runs: short last batches, and the randomness of DP-SGD."""

import pytest
import torch

from quorate.federated.round_log import read_rounds
from tests.conformance.federated.models import build_tables, simulate

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]


@pytest.mark.slow
def test_dropout_in_simulated_dp_sgd_follows_from_the_seed(tmp_path):
    tables = build_tables(["dropout"], privacy={"example_clip_norm": 1.0, "example_noise_multiplier": 1.0})
    digests = set()
    for global_seed in range(2):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(global_seed)
            digests.add(simulate(tmp_path / str(global_seed), tables)["parameters_sha256"])
    assert len(digests) == 1


@pytest.mark.parametrize(
    "changes",
    [
        {"training": {"accumulate": 2}},
        {"distance_correlation": {"second": 0.3}},
        {"training": {"accumulate": 2}, "distance_correlation": {"second": 0.3}},
    ],
    ids=str,
)
def test_no_client_fails_in_a_short_last_batch(tmp_path, changes):
    program = {"name": "federated", "rounds": 1, "cohort": 4, "batch": 10}
    simulate(tmp_path / "run", build_tables(program=program, **changes))
    (line,) = read_rounds(tmp_path / "run")
    assert sorted(line["accepted"]) == [0, 1, 2, 3]
