from __future__ import annotations

from functools import partial

import pytest

from quorate.core.errors import QuorateError
from quorate.core.messages import Incompatible
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.collectives.auto import auto
from quorate.exchange.collectives.ring import ring
from quorate.exchange.exchange import Exchange
from quorate.loops.ddp.overlap import overlapping_exchange
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load, parse
from tests.commands import call, write_recipe

SLOW = {"latency": "5 ms", "uplink": "10 Mbit/s", "downlink": "10 Mbit/s", "node": [{"ranks": [1], "latency": "10 ms"}]}


def test_a_recipe_names_its_collective(tmp_path):
    assert load(write_recipe(tmp_path)).tables["collective"] == {"name": "backend"}
    recipe = load(write_recipe(tmp_path, {"collective": {"name": "ring"}}))
    assert recipe.exchange == Exchange(collective=ring)
    recipe = load(write_recipe(tmp_path, {"collective": {"name": "auto", "latency": "1 ms"}}))
    assert isinstance(recipe.exchange.collective, partial)
    assert recipe.exchange.collective.func is auto
    assert parse(recipe.to_toml(), recipe.name, recipe.folder) == recipe


def test_a_collective_is_refused_where_nothing_is_summed():
    def largest(updates, weights=None):
        return updates.max(dim=0).values

    Exchange(aggregator=mean, collective=ring)
    with pytest.raises(Incompatible) as error:
        Exchange(aggregator=largest, collective=ring)
    assert str(error.value) == (
        "the collective `ring` has nothing to sum: messages are gathered and decoded\nhint: leave out [collective]"
    )


def test_buckets_that_overlap_need_a_collective_that_can():
    with pytest.raises(QuorateError, match="buckets are exchanged concurrently, but `ring` supports one sum at a time"):
        overlapping_exchange(Exchange(collective=ring))
    assert overlapping_exchange(Exchange(collective=auto)).collective.keywords == {"overlapping": True}


def test_a_user_s_collective_is_used(tmp_path):
    (tmp_path / "own.py").write_text(
        "from quorate.exchange.collectives.naive import naive\n"
        "async def twice(node, tensor, scale=1.0, *, times: int = 1):\n"
        "    return await naive(node, tensor, scale * times)\n"
    )
    recipe = load(write_recipe(tmp_path, {"collective": {"name": "own.py:twice", "times": 2}}))
    assert recipe.exchange.collective.keywords == {"times": 2}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["backend", "halving_doubling", "auto", "own.py:mine"])
def test_check_predicts_the_time_of_an_exchange(name, monkeypatch, capsys, tmp_path):
    (tmp_path / "own.py").write_text("from quorate.exchange.collectives.naive import naive as mine\n")
    settings = {"latency": "20 ms", "rate": "10 Mbit/s"} if name == "auto" else {}
    path = write_recipe(tmp_path, {"collective": {"name": name, **settings}, "cluster": SLOW, "workers": 4})
    assert call(monkeypatch, "check", path, "--details") == 0
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert f"all-reduce {name}" in rows
    start = rows.index("predicted time of an exchange of 1.00 kB 100 kB 10.0 MB")
    # One way between two workers is at most 20 ms; 1 kB takes 0.8 ms at 10 Mbit/s.
    seconds = {
        "backend": "121 ms 240 ms 12.1 s",
        "naive": "22.4 ms 260 ms 24.0 s",
        "direct": "22.4 ms 260 ms 24.0 s",
        "tree": "83.2 ms 400 ms 32.1 s",
        "halving_doubling": "81.2 ms 200 ms 12.1 s",
        "auto": "22.4 ms 200 ms 12.1 s",
        "own.py:mine": "22.4 ms 260 ms 24.0 s",
    }
    assert rows[start + 1] == (
        f"{name} (used) {seconds[name]}" if name != "auto" else "auto chooses direct halving_doubling backend"
    )
    for other in {"backend", "direct", "naive", "tree", "halving_doubling"} - {name}:
        assert f"{other} {seconds[other]}" in rows


@pytest.mark.integration
def test_check_predicts_nothing_for_a_collective_without_a_cost(monkeypatch, capsys, tmp_path):
    (tmp_path / "own.py").write_text("def mine(node, tensor, scale=1.0):\n    return node.all_reduce(tensor, scale)\n")
    path = write_recipe(tmp_path, {"collective": {"name": "own.py:mine"}})
    assert call(monkeypatch, "check", path, "--workers", 1, "--details") == 0
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert "own.py:mine (used) – – –" in rows  # noqa: RUF001
    assert "naive 0 s 0 s 0 s" in rows


@pytest.mark.slow
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
@pytest.mark.parametrize(("name", "size"), [("halving_doubling", 3), ("auto", 2)])
def test_simulated_and_real_runs_end_with_the_same_bits(name, size, tmp_path):
    recipe = load(write_recipe(tmp_path, {"collective": {"name": name}}, "local_sgd"))
    simulated = runs.simulate(recipe, size, tmp_path / "simulated")
    real = runs.processes(recipe, size, tmp_path / "real")
    for key in ("parameters_sha256", "bytes", "loss"):
        assert real[key] == simulated[key]
