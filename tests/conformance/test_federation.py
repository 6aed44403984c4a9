"""A real federation encodes data as one machine with all rows does, and trains the model of its simulation.

The encoding is compared with NumPy on the pooled rows. `QUORATE_ALL_CASES=1` runs every case, instead of a sample.
"""

import asyncio
import os
import random

import numpy as np
import polars as pl
import pytest
import torch

from quorate.core.errors import DataError, QuorateError
from quorate.runs import final_model, run
from quorate.runs.federation import agreement
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import resolve
from quorate.runs.run_folder import read_run_recipe
from quorate.tasks.columns import ByName, shared
from quorate.tasks.columns.kinds import Column
from quorate.tasks.table import table
from tests.engines.federation_lab import create_identities, lab
from tests.tasks.data_gate.task_files import SETTINGS, write_task_files

ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
ROWS = (400, 300)
"""Of the sites; descending, which is the order in which `natural` gives files to simulated clients."""


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return write_task_files(tmp_path_factory.mktemp("data"))


def mostly(value, share, others):
    return lambda draw, rows, site: np.where(draw.random(rows) < share, value, others(draw, rows))


NUMBERS = {
    "normal": lambda draw, rows, site: draw.normal(50 + 5 * site, 15, rows).round(1),
    "negative": lambda draw, rows, site: draw.normal(-3, 2, rows).round(4),
    "mostly zero": mostly(0, 0.8, lambda draw, rows: draw.integers(1, 61, rows)),
    "nearly all zero": mostly(0, 0.993, lambda draw, rows: draw.integers(100, 900, rows)),
    "mostly 100": mostly(100, 0.85, lambda draw, rows: draw.integers(70, 100, rows)),
    "nearly all 1000": mostly(1000, 0.993, lambda draw, rows: 990),
    "mostly a third": mostly(1 / 3, 0.9, lambda draw, rows: draw.random(rows)),
    "half zero": mostly(0, 0.6, lambda draw, rows: draw.lognormal(3, 2, rows).round(2)),
    "rare flag": mostly(0, 0.9, lambda draw, rows: 1),
    "flag": mostly(0, 0.4, lambda draw, rows: 1),
    "heavy tail": lambda draw, rows, site: draw.lognormal(0, 3, rows),
    "two heavy tails": lambda draw, rows, site: draw.standard_cauchy(rows),
    "code for unknown": mostly(99999, 0.03, lambda draw, rows: draw.normal(5, 1, rows).round(2)),
    "years": lambda draw, rows, site: draw.integers(2019, 2024, rows),
    "seconds": lambda draw, rows, site: 1.7e9 + draw.integers(0, 86_400, rows),
    "milliseconds": lambda draw, rows, site: 1.7e12 + draw.integers(0, 10**10, rows),
    "tiny": lambda draw, rows, site: draw.normal(5e-9, 1e-9, rows),
    "constant at one site": lambda draw, rows, site: draw.normal(7, 2, rows).round(2) if site else np.full(rows, 7),
    "another constant at each site": lambda draw, rows, site: np.full(rows, 3 + site),
    "some missing": mostly(np.nan, 0.2, lambda draw, rows: draw.normal(0, 1, rows).round(2)),
    "missing at one site": lambda draw, rows, site: draw.normal(9, 2, rows).round(2) if site else np.full(rows, np.nan),
    "one or missing": mostly(np.nan, 0.5, lambda draw, rows: 1),
}
TARGETS = ("normal", "negative", "mostly zero", "half zero", "heavy tail", "constant at one site", "seconds")


def one_of(*by_site):
    return lambda draw, rows, site: draw.choice(by_site[site % len(by_site)], rows)


CATEGORIES = {
    "ward": (one_of(["a", "b"], ["b", "c"]), ["a", "b", "c"]),
    "smoker": (one_of(["yes", "no"]), ["no", "yes"]),
    "site": (one_of(["north"], ["south"]), ["north", "south"]),
    "tick": (one_of(["x", ""]), ["x"]),
    "asked at one site": (one_of([""], ["p", "q"]), ["p", "q"]),
    "pain": (one_of(["None"], ["None", "Mild"]), ["Mild", "None"]),
    "region": (one_of(["NA", "EU"], ["NA"]), ["EU", "NA"]),
    "sex": (one_of(["1_female"], ["1_female", "2_male"]), ["1_female", "2_male"]),
    "birth": (one_of(["term", "early"], ["term.", "early"]), ["early", "term"]),
}
OTHERS = {
    "day": lambda draw, rows, site: (np.datetime64("2024-03-01") + draw.integers(0, 30, rows)).astype(str),
    "id": lambda draw, rows, site: [f"P{site}-{row}" for row in range(rows)],
    "remark": lambda draw, rows, site: [f"came on day {row} to site {site}" for row in range(rows)],
    "constant": lambda draw, rows, site: np.full(rows, 36.6),
    "empty": one_of([""]),
}
CLASSES = {
    "a single class at one site": (one_of(["no"], ["no", "yes"]), ["no", "yes"]),
    "classes of one site only": (one_of(["None", "Mild"], ["Mild", "Severe"]), ["Mild", "None", "Severe"]),
    "numbered classes": (one_of([1, 2, 10], [2, 11]), ["1", "2", "10", "11"]),
}


def sample(cases, count):
    cases = list(cases)
    return cases if ALL_CASES else random.Random(0).sample(cases, count)


def draw_sites(generate, seed=0, rows=ROWS):
    return [generate(np.random.default_rng([seed, site]), count, site) for site, count in enumerate(rows)]


def assert_scales_an_input(center, scale, missing, sites):
    """The scaling is that of `sklearn.preprocessing.RobustScaler`, or half the range where its scale is 0."""
    pooled = np.concatenate(sites).astype(float)
    known = pooled[~np.isnan(pooled)]
    low, middle, high = np.quantile(known, [0.25, 0.5, 0.75])
    expected = high - low or np.ptp(known) / 2 or 1.0
    assert scale == pytest.approx(expected, rel=0.1)
    assert center == pytest.approx(middle, abs=0.1 * expected)
    assert missing == (len(known) < len(pooled))


def assert_scales_a_target(center, scale, sites):
    pooled = np.concatenate(sites)
    assert scale == pytest.approx(pooled.std(), rel=0.1)
    assert center == pytest.approx(pooled.mean(), abs=0.1 * pooled.std())


def agree(inputs, targets, noise=0.0):
    """Go through the exchange of the sites without a network, and return the last columns, counts and features."""
    owners, draw = [], np.random.default_rng(0)
    for x, y in zip(inputs, targets, strict=True):
        values = {"x": pl.Series(x, dtype=pl.Float64).fill_nan(None), "y": pl.Series(y, dtype=pl.Float64)}
        owners.append(ByName({name: Column(name, "number", each) for name, each in values.items()}))

    def count(columns):
        exact = sum(shared.count_rows(each, columns) for each in owners)
        return exact + draw.normal(0, noise, len(exact))

    columns, _ = shared.merge_schemas([shared.disclose_columns(each, "y") for each in owners], noise > 0)
    columns = shared.refine_bins(columns, count(columns), noise)
    for _ in range(0 if noise else shared.RECOUNTS):
        columns = shared.sharpen(columns, count(columns)) or columns
    total = count(columns)
    return columns, total, shared.features(columns, total, noise)


@pytest.mark.parametrize("seed", range(20 if ALL_CASES else 1))
@pytest.mark.parametrize("name", NUMBERS)
def test_counts_give_the_scale_of_the_pooled_numbers(name, seed):
    inputs = draw_sites(NUMBERS[name], seed)
    targets = draw_sites(NUMBERS[name if name in TARGETS else "normal"], seed)
    if np.nanstd(np.concatenate(inputs)) == 0 and name != "one or missing":
        return
    columns, _, (x, y) = agree(inputs, targets)
    assert_scales_an_input(x.center, x.scale, x.missing, inputs)
    assert_scales_a_target(y.center, y.scale, targets)
    assert all(shared.SharedColumn.model_validate(each.model_dump()) for each in columns)


@pytest.mark.parametrize(("name", "expected"), [("mostly zero", 30), ("heavy tail", 7.4), ("normal", 20)])
def test_counts_with_noise_give_the_order_of_magnitude(name, expected):
    inputs, targets = (draw_sites(NUMBERS[each], rows=(3000, 3000)) for each in (name, "normal"))
    columns, total, (x, _) = agree(inputs, targets, noise=16.0)
    assert expected / 2 < x.scale < expected * 2
    assert not shared.find_hidden_scales(columns, total, 16.0)


def test_numbers_that_noise_hides_are_reported():
    inputs = draw_sites(mostly(0, 0.85, lambda draw, rows: draw.lognormal(3, 3, rows)), rows=(500, 500))
    columns, total, _ = agree(inputs, draw_sites(NUMBERS["normal"], rows=(500, 500)), noise=16.0)
    assert shared.find_hidden_scales(columns, total, 16.0) == ["x"]


@pytest.mark.parametrize("name", CLASSES)
def test_sites_agree_on_the_classes_of_the_pooled_rows(name):
    generate, expected = CLASSES[name]
    columns = [pl.Series(each) for each in draw_sites(generate)]
    columns = [
        Column("y", "category", each) if each.dtype == pl.String else Column("y", "number", each.cast(pl.Float64))
        for each in columns
    ]
    agreed, _ = shared.merge_schemas([shared.disclose_columns(ByName(y=each), "y") for each in columns])
    total = sum(shared.count_rows(ByName(y=each), agreed) for each in columns)
    assert list(shared.features(agreed, total)[0].categories) == expected


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), 2)


def build_recipe(folder, task, **more):
    whole = {
        "workers": 2,
        "task": task,
        "program": {
            "name": "federated",
            "rounds": 2,
            "cohort": 2,
            "batch": 64,
            "require": {"samples": 1},
            "patience": 30.0,
        },
        "optimizer": {"name": "sgd", "lr": 0.05},
        "simulator": {"batching": "exact"},
        "comparison": {"clients": 0},
        "record": {"evaluate": 0},
        "diagnosis": {"trials": 0.0},
        "federation": {"reconnect": 0.02, "reconnect_most": 0.2},
    }
    return resolve(whole | more, "conformance", folder)


def federate(folder, identities, recipe, common=None):
    """Run a federation over gRPC, and return the server's result and the log.

    Args:
        common: a data folder of which each client takes its part; None: the clients have `s0` and `s1`, and the server
            has no data.
    """

    async def main():
        async with lab(folder, recipe, identities, data=common) as it:
            places = [{"data": common, "part": (n, 2)} if common else {"data": folder / f"s{n}"} for n in range(2)]
            clients = [
                asyncio.create_task(
                    run_client(it.identity(n), recipe, folder / f"h{n}", give_up=15, log=it.log.append, **places[n])
                )
                for n in range(2)
            ]
            try:
                return (await asyncio.gather(it.server, *clients))[0], it.log
            finally:
                for each in clients:
                    each.cancel()
                await asyncio.gather(*clients, return_exceptions=True)

    return asyncio.run(asyncio.wait_for(main(), 200))


def write_tables(folder, columns):
    """Write `s0/t0.csv` and `s1/t1.csv` with a copy for the test, and all of them into `pooled`."""
    for site in range(2):
        frame = pl.DataFrame({name: each[site] for name, each in columns.items()}).fill_nan(None)
        for place in (folder / f"s{site}", folder / "pooled"):
            place.mkdir(exist_ok=True)
            frame.write_csv(place / f"t{site}.csv")
            frame.write_csv(place / f"held{site}.csv")


TABLE = {"name": "table", "file": "t?.csv", "test_file": "held?.csv", "target": "y", "hidden": 4}
FEDERATIONS = [*((name, secure) for secure in (False, True) for name in CLASSES), *((name, False) for name in TARGETS)]


@pytest.mark.slow
@pytest.mark.parametrize(("target", "secure"), FEDERATIONS if ALL_CASES else FEDERATIONS[:1])
def test_sites_with_every_kind_of_column_train_as_the_simulation_of_their_pooled_rows(
    tmp_path, identities, target, secure
):
    generators = NUMBERS | {name: each for name, (each, _) in CATEGORIES.items()} | OTHERS
    generators["y"] = CLASSES[target][0] if target in CLASSES else NUMBERS[target]
    columns = {name: draw_sites(each, seed) for seed, (name, each) in enumerate(generators.items())}
    write_tables(tmp_path, columns)
    more = {"privacy": {"secure_aggregation": "pairwise", "min_clients": 2}} if secure else {}
    more["federation"] = {"compare_data": False}  # a column has a code for unknown values
    result, _ = federate(
        tmp_path, identities, build_recipe(tmp_path, TABLE | {"l2": 0.125, "independent_rows": True}, **more)
    )

    task = read_run_recipe(tmp_path / "run").tables["task"]
    found = {each["name"]: each for each in task["features"]}
    pooled = table(file="t?.csv", target="y", data=tmp_path / "pooled", recipe_folder=tmp_path).settled["features"]
    assert list(found) == [each["name"] for each in pooled] == [*NUMBERS, *CATEGORIES, "day", "y"]
    for each in pooled:
        assert (found[each["name"]]["kind"], found[each["name"]].get("categories")) == (
            each["kind"],
            each.get("categories"),
        )
    columns["day"] = [np.array(each, "datetime64[D]").astype(int) for each in columns["day"]]
    for name in (*NUMBERS, "day"):
        each = {"center": 0.0, "scale": 1.0, "missing": False} | found[name]
        assert_scales_an_input(each["center"], each["scale"], each["missing"], columns[name])
    assert {name: found[name]["categories"] for name in CATEGORIES} == {
        name: each for name, (_, each) in CATEGORIES.items()
    }
    if target in CLASSES:
        assert found["y"]["categories"] == CLASSES[target][1]
    else:
        assert_scales_a_target(found["y"]["center"], found["y"]["scale"], columns["y"])
    assert task["l2"] == 0.125

    recipe = build_recipe(tmp_path, task, partition={"name": "natural"}, **more)
    simulated = run.simulate(recipe, 2, tmp_path / "simulated", tmp_path / "pooled")
    assert result["parameters_sha256"] == simulated["parameters_sha256"]


@pytest.mark.slow
def test_sites_without_a_common_input_are_refused(tmp_path, identities):
    write_tables(tmp_path, {"x": draw_sites(OTHERS["constant"]), "y": draw_sites(one_of(["a", "b"]))})
    with pytest.raises(
        DataError, match="apart from `y`, no column that all sites have contains varying numbers or categories"
    ):
        federate(tmp_path, identities, build_recipe(tmp_path, TABLE))


@pytest.mark.integration
def test_sites_with_other_classes_of_texts_need_only_their_names_in_the_recipe(tmp_path, identities):
    labels = draw_sites(one_of(["None"], ["bills", "claims", "None"]), rows=(40, 120))
    texts = [[f"on {each}{' again' * site}" for each in own] for site, own in enumerate(labels)]
    write_tables(tmp_path, {"text": texts, "label": labels})
    task = {"name": "text", "file": "t?.csv", "test_file": "held?.csv", "width": 4}
    with pytest.raises(QuorateError, match="needs no data with classes = "):
        federate(tmp_path, identities, build_recipe(tmp_path, task))
    program = {"name": "federated", "rounds": 3, "cohort": 2, "batch": 16}
    task |= {"classes": ["bills", "claims", "None"]}
    federate(tmp_path, identities, build_recipe(tmp_path, task, program=program, optimizer={"name": "sgd", "lr": 2.0}))
    final = final_model.load_for_inputs(tmp_path / "run")
    rows = final.task.read_rows(tmp_path / "s1" / "t1.csv")
    assert [rows.classes[each] for each in final_model.outputs(final, rows.x).argmax(1)] == list(labels[1])


@pytest.mark.integration
def test_a_site_may_have_other_listed_classes_than_the_test_data_of_the_server(tmp_path):
    labels = draw_sites(one_of(["a", "b"], ["a", "c"]))
    write_tables(tmp_path, {"text": [[f"on {each}" for each in own] for own in labels], "label": labels})
    recipe = build_recipe(tmp_path, {"name": "text", "file": "t?.csv", "classes": ["a", "b", "c"]})
    server, site = (recipe.task(tmp_path / each) for each in ("s0", "s1"))
    _, compare = agreement.make_data_comparison(site, torch.arange(len(site.train)), recipe)
    assert agreement.column_fingerprints(site) == agreement.column_fingerprints(server)
    assert not compare(agreement.describe_test_data(server, recipe))


SCRIPT = """
import torch

def model():
    return torch.nn.Linear(3, 2)

def train_data():
    x = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    return x, (x[:, 0] > 0).long()

test_data = train_data
"""
TASKS = {name: settings for name, (settings, _, _) in SETTINGS.items()} | {
    "breast_cancer": {},
    "digits": {},
    "digits_cnn": {},
}
TASKS["script"] = {"file": "conforming_script.py"}
TASKS["language_model"] = TASKS["language_model"] | {"layers": 1, "width": 8, "heads": 1}
TASKS["tiny_gpt"] = TASKS["tiny_gpt"] | {"layers": 1, "width": 8, "heads": 1}
NOT_FEDERATED = {"sparse_clicks", "streamed_clicks", "vertical_table"}
OWN_DATA = ["images", "language_model", "script", "text"]
"""With `table`, whose sites settle their encoding first, the tasks for data of one's own."""


@pytest.mark.slow
@pytest.mark.parametrize("name", [*OWN_DATA, *sample(sorted(TASKS.keys() - {"table", *OWN_DATA, *NOT_FEDERATED}), 3)])
def test_a_task_gives_the_bits_of_its_simulation(tmp_path, identities, data, name):
    (tmp_path / "conforming_script.py").write_text(SCRIPT)
    recipe = build_recipe(tmp_path, {"name": name, **TASKS[name]})
    result, _ = federate(tmp_path, identities, recipe, data)
    simulated = run.simulate(recipe, 2, tmp_path / "simulated", data)
    assert result["parameters_sha256"] == simulated["parameters_sha256"]
    assert result["bytes"] == simulated["bytes"]
