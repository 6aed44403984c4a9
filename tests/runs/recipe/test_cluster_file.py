from __future__ import annotations

from pathlib import Path

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.recipe.cluster_file import load_cluster, load_tiers

WHOLE = """
seconds_per_sample = "1 ms"
uplink = "100 Mbit/s"
downlink = "50 Mbit/s"
latency = "1 ms"

[[node]]
ranks = [2]
uplink = "1 Mbit/s"
"""


def refusal(tmp_path, text, size=3):
    path = tmp_path / "cluster.toml"
    path.write_text(text)
    with pytest.raises(RecipeError) as error:
        load_cluster(path, size)
    return str(error.value).replace(str(path), "FILE")


def test_reads_what_a_recipe_s_table_would_hold(tmp_path):
    (tmp_path / "cluster.toml").write_text(WHOLE)
    cluster = load_cluster(tmp_path / "cluster.toml", 3)
    assert [cluster.machine_value(rank, "uplink") for rank in range(3)] == [12.5e6, 12.5e6, 0.125e6]
    assert (cluster.machine_value(2, "downlink"), cluster.machine_value(0, "latency")) == (6.25e6, 1e-3)


def test_cluster_table_header_is_optional(tmp_path):
    for name, text in (("own", WHOLE), ("as_in_a_recipe", "[cluster]" + WHOLE.replace("[[node]]", "[[cluster.node]]"))):
        (tmp_path / f"{name}.toml").write_text(text)
    assert load_cluster(tmp_path / "own.toml", 3) == load_cluster(tmp_path / "as_in_a_recipe.toml", 3)


def test_links_may_be_given_node_by_node(tmp_path):
    text = WHOLE.replace('uplink = "100 Mbit/s"\n', "") + '[[node]]\nranks = [0, 1]\nuplink = "2 Mbit/s"\n'
    (tmp_path / "cluster.toml").write_text(text)
    assert load_cluster(tmp_path / "cluster.toml", 3).machine_value(0, "uplink") == 0.25e6


def test_missing_links_are_refused(tmp_path):
    without = WHOLE.replace('uplink = "100 Mbit/s"\n', "")
    assert refusal(tmp_path, without) == (
        'cluster file `FILE` has no `uplink` for 2 ranks, starting with rank 0\nhint: uplink = "100 Mbit/s"'
    )
    one = without + '[[node]]\nranks = [0]\nuplink = "2 Mbit/s"\n'
    assert "has no `uplink` for rank 1\nhint" in refusal(tmp_path, one)
    assert "`latency` for 3 ranks" in refusal(tmp_path, WHOLE.replace('latency = "1 ms"\n', ""))


def test_invalid_or_missing_cluster_file_is_refused(tmp_path):
    assert "is not valid TOML" in refusal(tmp_path, "uplink = ")
    assert "unknown key `up_link` in [cluster]\nhint: did you mean `uplink`?" in refusal(tmp_path, "up_link = 3")
    with pytest.raises(RecipeError, match="there is no cluster file"):
        load_cluster(tmp_path / "none.toml", 2)


def test_one_file_may_describe_both_workers_and_tiers(tmp_path):
    path = tmp_path / "cluster.toml"
    path.write_text(WHOLE + '\n[[tier]]\nname = "device"\nspeed = "5 Gflop/s"\n')
    assert load_cluster(path, 3).machine_value(0, "latency") == 1e-3
    assert [tier.name for tier in load_tiers(path)] == ["device"]


def test_worker_and_tier_files_are_not_interchangeable(tmp_path):
    assert "describes the tiers of a trained model, not workers" in refusal(tmp_path, '[[tier]]\nname = "device"\n')
    (tmp_path / "cluster.toml").write_text(WHOLE)
    with pytest.raises(RecipeError, match="has no \\[\\[tier\\]\\] tables\nhint: `--cluster home`"):
        load_tiers(tmp_path / "cluster.toml")


def test_a_misspelt_key_of_a_tier_gets_a_suggestion(tmp_path):
    (tmp_path / "cluster.toml").write_text('[[tier]]\nname = "device"\nspeeed = 3\n')
    with pytest.raises(RecipeError) as error:
        load_tiers(tmp_path / "cluster.toml")
    assert str(error.value) == "unknown key `speeed` in [[tier]]\nhint: did you mean `speed`?"


@pytest.mark.parametrize("name", ["home", "mobile"])
def test_ready_clusters_have_tiers(name):
    tiers = load_tiers(Path(name))
    assert [tier.name for tier in tiers] == ["device", "edge", "cloud"]
    assert tiers[0].has_power
