"""Running statistics stay an average of the clients' values through codecs, late replies and attacks."""

from dataclasses import dataclass

import pytest
import torch

from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.round_log import read_rounds
from quorate.runs import final_model
from tests.conformance.federated import references
from tests.conformance.federated.models import build_tables, simulate

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]

RANDOM_K = [{"name": "random_k", "ratio": 0.1, "scaled": True}]
ONE_ROUND = {"name": "federated", "rounds": 1, "cohort": 4, "epochs": 1, "batch": 5}


@dataclass(frozen=True)
class WithSummary(FedAvg):
    """Also sends a tensor that is no part of the model."""

    def says(self, parameters, layout):
        return {"update": parameters, "summary": parameters[:20]}

    def client(self, memory, given, local):
        outcome = yield from super().client(memory, given, local)
        return outcome._replace(updates={**outcome.updates, "summary": torch.ones(20)})


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"codec": [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.1}]},
        {"algorithm": {"name": "fed_per"}},
        {"algorithm": {"name": f"{__name__}:WithSummary"}},
        {"privacy": {"secure_aggregation": True}},
    ],
    ids=["random_k", "top_k", "fed_per", "further tensor", "secure"],
)
def test_codec_leaves_running_statistics_exact(tmp_path, changes):
    tables = build_tables(program=ONE_ROUND, algorithm={"name": "fed_avg"}, codec=RANDOM_K) | changes
    simulate(tmp_path / "run", tables)
    reference = references.FedAvg(tables)
    reference.run_round(read_rounds(tmp_path / "run")[0]["accepted"])
    found = final_model.load(tmp_path / "run").module.state_dict()
    for name in reference.statistics:
        torch.testing.assert_close(found[name], reference.x[name])


@pytest.mark.parametrize(
    "changes",
    [
        {"downlink": RANDOM_K},
        {"attack": {"name": "gaussian"}, "adversary": {"f": 1}},
        {"aggregator": {"name": "geometric_median", "f": 1}, "buffers": {"name": "local"}},
        {
            "program": {"name": "volunteers", "steps": 20, "batch": 16},
            "codec": RANDOM_K,
            "partition": None,
            "comparison": None,
        },
    ],
    ids=["downlink", "attack", "robust", "volunteers"],
)
def test_variances_stay_positive(tmp_path, changes):
    simulate(tmp_path / "run", build_tables(**changes))
    assert final_model.load(tmp_path / "run").module.norm.running_var.min() > 0
