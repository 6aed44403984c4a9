"""Sites with different tables agree on their columns, and train one model."""

from __future__ import annotations

import asyncio
import json

import pytest
import torch

import quorate
from quorate.core.errors import DataError
from quorate.privacy.differential.accounting import Release, epsilon
from quorate.privacy.differential.ledger import Ledger
from quorate.runs.federation import common_task
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import parse
from quorate.runs.run_folder import read_run_recipe
from tests.engines.federation_lab import RECIPE, create_identities, lab
from tests.runs.federation.table_sites import federated, write_table


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), 3)


def table_recipe(folder, **privacy):
    text = RECIPE.replace('name = "digits"', 'name = "table"\nfile = "patients.csv"\ntarget = "sick"')
    text = (
        text.replace('"dirichlet"\nalpha = 0.5', '"iid"')
        .replace("rounds = 3", "rounds = 20")
        .replace("lr = 0.1", "lr = 0.5")
    )
    settings = "".join(f"{name} = {value}\n" for name, value in privacy.items())
    return parse(f"{text}\n[privacy]\n{settings}" if settings else text, "federation", folder)


@pytest.mark.slow
def test_a_server_without_data_trains_on_the_columns_that_all_sites_have(tmp_path, identities):
    for number in range(3):
        write_table(tmp_path / f"s{number}", number, ".,"[number % 2], more=";5" * (number == 1))
    outcomes, (result,), log = federated(tmp_path, identities, table_recipe(tmp_path, secure_aggregation='"pairwise"'))
    assert [type(each) for each in outcomes] == [dict] * 3, (outcomes, result, log)
    assert result["steps"] == 20
    assert any("left out column `extra`: 1 of 3 sites have it" in line for line in log)
    assert "agreed on 3 columns: age, ward, sick" in log
    assert sum(line.startswith("the event is `sick` = `yes`") for line in log) == 3


@pytest.mark.slow
def test_counts_have_noise_and_are_charged_if_dp_sgd_protects_each_row(tmp_path, identities):
    for number in range(3):
        write_table(tmp_path / f"s{number}", number, rows=2000)
    whole = table_recipe(tmp_path, example_clip_norm=1.0, example_noise_multiplier=2.0, max_epsilon=3.0)
    text = whole.to_toml().replace("rounds = 20", "rounds = 1").replace("batch = 20", "batch = 800")
    outcomes, (result,), log = federated(tmp_path, identities, parse(text, "federation", tmp_path))
    assert [type(each) for each in outcomes] == [dict] * 3, (outcomes, result, log)
    age, ward, sick = read_run_recipe(tmp_path / "run").tables["task"]["features"]
    assert (age["center"], age["scale"]) == (pytest.approx(50, abs=4), pytest.approx(20, abs=7))
    assert (ward["categories"], sick["categories"]) == (["a", "b", "c"], ["no", "yes"])
    metrics = [json.loads(line) for line in (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()]
    trained = {Release(2.0, "poisson", 800, 1600): 2}
    assert metrics[-1]["example_epsilon"] == pytest.approx(epsilon({Release(8.0): 3} | trained, 1e-5))
    with Ledger(tmp_path / "h0" / "privacy.jsonl") as ledger:
        assert epsilon(ledger.spent_releases("0", "example"), 1e-5) == pytest.approx(metrics[-1]["example_epsilon"])


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1000, 2.2])
def test_a_site_with_another_unit_is_told_before_the_first_round_and_joins_again(tmp_path, identities, factor):
    recipe = table_recipe(tmp_path)

    async def main():
        async with lab(tmp_path, recipe, identities) as it:

            def join(number):
                home, data = tmp_path / f"h{number}", tmp_path / f"s{number}"
                return run_client(it.identity(number), recipe, home, data=data, give_up=15, log=it.log.append)

            others = [asyncio.create_task(join(number)) for number in (0, 1)]
            with pytest.raises(DataError) as error:
                await join(2)
            (tmp_path / "s2" / "site.toml").write_text(f"[columns.age]\nfactor = {1 / factor}")
            results = [await join(2), *await asyncio.gather(*others), await it.server]
            return error.value, results, it.log

    for number in range(3):
        write_table(tmp_path / f"s{number}", number, factor=factor if number == 2 else 1)
    error, results, log = asyncio.run(asyncio.wait_for(main(), 100))
    assert "don't fit the others': your `age` has a median of" in error.problem
    assert "factor = ... below [columns.age] in site.toml" in error.hint
    assert "client `c2` (2) may not fit the others': `age` has a different scale" in "".join(log)
    assert results[-1]["steps"] == 20
    assert "data_warnings" not in json.loads((tmp_path / "run" / "run.json").read_text())
    model = quorate.load(tmp_path / "run").model  # without the sites' data
    assert model(torch.zeros(4, 14)).shape == (4, 2)  # `age` has 9 ramps
    (age, *_) = read_run_recipe(tmp_path / "run").tables["task"]["features"]
    assert (age["center"], age["scale"]) == (pytest.approx(50, abs=3), pytest.approx(20, abs=4))


@pytest.mark.slow
def test_the_run_keeps_the_differences_with_which_a_site_took_part(tmp_path, identities):
    for number in range(3):
        write_table(tmp_path / f"s{number}", number)
    table = tmp_path / "s2" / "patients.csv"
    table.write_text(table.read_text().replace(";a;", ";own;"))
    federated(tmp_path, identities, table_recipe(tmp_path))
    warnings = json.loads((tmp_path / "run" / "run.json").read_text())["data_warnings"]
    assert "the data of client `c2` (2) may not fit the others': `ward` has other values" in warnings


def test_a_site_that_returns_during_the_comparison_still_counts_as_having_left():
    sites = common_task._Sites(None, None, print)
    sites._answer = common_task.Answer(state="wait", task={"comparison": 1})
    sites.comparison = 1
    own = ({"name": "age", "kind": "number"},)
    for ends in (True, False):
        compared = common_task.Compared(why="another scale", ends=ends)
        sites._reply(2, common_task.Question(own=own, comparison=1, compared=compared))
    assert sites._compared[2].ends
