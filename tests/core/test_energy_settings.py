"""The keys of [cluster] from which energy is computed, and what is stored of them."""

from __future__ import annotations

import pytest

from quorate.core.cluster import Cluster
from quorate.core.energy_settings import KEYS
from quorate.core.errors import RecipeError
from quorate.core.settings import validate_settings
from quorate.runs.recipe.recipe import resolve

WHOLE = {
    "watts": {"idle": 20.0, "busy": 65.0},
    "joules_per_gb": 7200.0,
    "price": {"kwh": 0.3, "hour": 0.04, "gb": 0.09},
    "grams_per_kwh": 50.0,
    "pue": 1.2,
}
CURRENCY = {"currency": "EUR"}


def recipe(cluster):
    program = {"name": "synchronous_sgd", "steps": 3}
    whole = {"program": program, "task": {"name": "digits"}, "optimizer": {"name": "sgd", "lr": 0.1}}
    return resolve(whole | {"cluster": cluster}, "energy", None)


def test_cluster_without_energy_settings_serializes_as_before():
    cluster = Cluster(node=[{"ranks": (1,), "uplink": 1e6}])
    assert not {*KEYS, "currency"} & cluster.model_dump(mode="json").keys()
    assert list(cluster.model_dump(mode="json")["node"][0]) == [
        *("ranks", "seconds_per_sample", "uplink", "downlink", "latency", "memory")
    ]
    assert cluster.model_dump(mode="json")["memory"] is None


def test_energy_settings_round_trip_through_toml(tmp_path):
    from quorate.runs.recipe.recipe import parse

    given = WHOLE | CURRENCY | {"node": [{"ranks": [2]} | WHOLE, {"ranks": [3], "pue": 1.5}]}
    first = recipe(given)
    again = parse(first.to_toml(), "energy", tmp_path)
    assert again.cluster == first.cluster
    assert [again.cluster.machine_value(rank, "pue") for rank in range(4)] == [1.2, 1.2, 1.2, 1.5]


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ({"watts": {"idle": 20}}, "`watts.busy`: field required"),
        ({"watts": {"idle": 20, "busy": 5}}, "the `busy` power must be at least the `idle` power, 20 W"),
        ({"watts": 20}, r"`watts`: .* an object"),
        ({"pue": 0.9}, "`pue`: input should be greater than or equal to 1, got 0.9"),
        ({"price": {"kwh": -1}}, "`price.kwh`: input should be greater than or equal to 0, got -1"),
        ({"price": {"kw": 1}}, "unknown key `price.kw`"),
        ({"currency": "euros a day"}, 'write a currency as a code or a sign, e.g. "EUR"'),
    ],
)
def test_mistakes_are_explained(table, problem):
    with pytest.raises(RecipeError, match=problem):
        validate_settings("cluster", Cluster, table)
