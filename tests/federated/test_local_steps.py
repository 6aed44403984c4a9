"""Local steps in whole runs: short last batches, and the randomness of DP-SGD."""

import pytest
import torch

from tests.conformance.federated.models import build_tables, simulate

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]


def test_dropout_in_simulated_dp_sgd_follows_from_the_seed(tmp_path):
    tables = build_tables(["dropout"], privacy={"example_clip_norm": 1.0, "example_noise_multiplier": 1.0})
    digests = set()
    for global_seed in range(2):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(global_seed)
            digests.add(simulate(tmp_path / str(global_seed), tables)["parameters_sha256"])
    assert len(digests) == 1
