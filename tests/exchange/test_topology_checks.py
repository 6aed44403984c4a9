from __future__ import annotations

from functools import partial

import pytest

from quorate.core.errors import RecipeError
from quorate.exchange.topologies import metropolis, periodic, regular
from quorate.exchange.topologies.complete import complete
from quorate.exchange.topologies.exponential import exponential
from quorate.exchange.topologies.one_peer_exponential import one_peer_exponential
from quorate.exchange.topologies.ring import ring
from quorate.exchange.topologies.star import star
from quorate.exchange.topologies.torus import torus
from quorate.exchange.topology_checks import row, summarize
from tests.commands import RECIPES, call, refusal, write_recipe

OWN = """
from quorate.exchange.topologies import regular
from quorate.exchange.topologies.ring import ring


def two_rings(rank, size, step):
    half = size // 2
    return [(peer + rank // half * half, weight) for peer, weight in ring(rank % half, half, step)]


def chord(rank, size, step):
    return regular(rank, [(rank - 1) % size, *([size // 2] if rank == 0 else [])])


def line(rank, size, step):
    return regular(rank, [peer for peer in (rank - 1, rank + 1) if 0 <= peer < size])


def one_way(rank, size, step):
    return regular(rank, [max(rank - 1, 0)])


def islands(rank, size, step):
    return [(rank, 1.0)]


def turning(rank, size, step, *, speed: int = 1):
    return regular(rank, [(rank - 1 - speed * step) % size])


def too_much(rank, size, step):
    return [(peer, 2 * weight) for peer, weight in ring(rank, size, step)]


def divides(rank, size, step):
    return [(rank / (rank - 3), 1.0)] if rank >= 3 else [(rank, 1.0)]


def number(rank, size, step):
    return 5


def triples(rank, size, step):
    return [(rank, 1.0, 2.0)]


def outside(rank, size, step):
    return [(rank, 0.5), (rank + 1, 0.5)]


def twice(rank, size, step):
    return [(rank, 0.5), (0, 0.25), (0, 0.25)]


def negative(rank, size, step):
    return [(rank, 1.5), ((rank + 1) % size, -0.5)]


def swap(rank, size, step):
    return [(rank ^ 1, 1.0)]
"""
PAIRS = "not (peer, weight) pairs\nhint: [(rank, 0.5), ((rank + 1) % size, 0.5)]"


@pytest.fixture
def refused(monkeypatch, capsys, tmp_path):
    """Check a recipe of 8 workers on a topology that must be refused; return what is written to standard error."""
    (tmp_path / "own.py").write_text(OWN)

    def check(topology, program="gossip", workers=8):
        recipe = changed(tmp_path, topology, program, workers)
        return refusal(monkeypatch, capsys, "check", recipe)

    return check


def changed(folder, topology, program="gossip", workers=8):
    changes = {"topology": topology, "program": {"name": program, "steps": 20}, "workers": workers}
    return write_recipe(folder, changes, "gossip")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "message"),
    [
        (
            "two_rings",
            "topology `two_rings` is not connected, it has 2 components: ranks 0-3; ranks 4-7"
            "\nhint: add edges between them, or use a connected topology, e.g. `ring`",
        ),
        (
            "islands",
            "topology `islands` is not connected, it has 8 components: rank 0; rank 1; rank 2; and 5 more"
            "\nhint: add edges between them, or use a connected topology, e.g. `ring`",
        ),
        (
            "chord",
            "topology `chord` is directed, and the weights of rank 4's parameters at all workers sum to 1.333 in step"
            " 0, not to 1: gossip would not preserve the workers' mean\nhint: use program `push_sum`",
        ),
        (
            "line",
            "topology `line` is undirected, and the weights of rank 0's parameters at all workers sum to 0.8333 in step"
            " 0, not to 1: gossip would not preserve the workers' mean"
            "\nhint: use program `push_sum`, or the weights of `quorate.exchange.topologies.metropolis`",
        ),
        (
            "too_much",
            "topology `too_much`: the weights of rank 0 sum to 2 in step 0, not to 1"
            "\nhint: divide each weight by their sum",
        ),
        (
            "divides",
            "topology `divides` failed for rank 3 of 8 in step 0: ZeroDivisionError: division by zero",
        ),
        ("number", f"topology `number` returns 5 for rank 0 of 8 in step 0, {PAIRS}"),
        ("triples", f"topology `triples` returns [(0, 1.0, 2.0)] for rank 0 of 8 in step 0, {PAIRS}"),
        (
            "outside",
            "topology `outside` returns peer 8 for rank 7 of 8 in step 0, but ranks are 0 .. 7"
            "\nhint: compute peers modulo `size`",
        ),
        ("twice", "topology `twice` returns peer 0 twice for rank 0 of 8 in step 0\nhint: return each peer once"),
        (
            "negative",
            "topology `negative` returns the weight -0.5 of peer 1 for rank 0 of 8 in step 0, but weights are positive"
            " and finite\nhint: leave out peers without a weight",
        ),
        (
            "swap",
            "topology `swap` gives rank 0 of 8 in step 0 no weight in its own mean, so that mixing may not converge"
            "\nhint: add the pair (0, weight) for rank 0 itself",
        ),
        ("ring_", "topology `own.py:ring_`: `own.py` holds no `ring_`\nhint: did you mean `ring`?"),
    ],
)
def test_refuses_invalid_topologies_of_users(name, message, refused):
    assert refused({"name": f"own.py:{name}"}) == message


@pytest.mark.parametrize(
    ("topology", "workers", "message"),
    [
        (
            {"name": "torus", "rows": 3},
            8,
            "a torus of 8 workers can't have rows = 3: it does not divide 8\nhint: rows = 2",
        ),
        (
            {"name": "random_regular", "degree": 3},
            9,
            "there is no graph of 9 workers with 3 neighbours each: one of the numbers must be even\nhint: degree = 4",
        ),
        ({"name": "toros"}, 8, "unknown topology `toros`\nhint: did you mean `torus`?"),
        ({"name": "torus", "row": 3}, 8, "unknown setting `row` of `torus`\nhint: did you mean `rows`?"),
        (
            {"name": "torus", "rows": "3"},
            8,
            "[topology] `rows`: input should be a valid integer, got '3'\nhint: rows = 3",
        ),
    ],
)
def test_refuses_settings_without_a_graph(topology, workers, message, refused):
    assert refused(topology, workers=workers) == message


@pytest.mark.slow
def test_push_sum_needs_a_strongly_connected_graph_only(refused, monkeypatch, capsys, tmp_path):
    assert refused({"name": "own.py:one_way"}, "push_sum", 3) == (
        "topology `one_way` is not strongly connected, it has 3 components: rank 0; rank 1; rank 2"
        "\nhint: add edges between them, or use a connected topology, e.g. `ring`"
    )
    for name in ("chord", "line", "turning", "too_much"):
        assert call(monkeypatch, "check", changed(tmp_path, {"name": f"own.py:{name}"}, "push_sum"), "--details") == 0
    assert "1 to 2 per worker and step" in capsys.readouterr().out


def test_another_number_of_workers_is_checked_too(refused, monkeypatch, capsys, tmp_path):
    recipe = changed(tmp_path, {"name": "torus", "rows": 4})
    for command, flag in (("check", "--workers"), ("run", "--simulate")):
        assert refusal(monkeypatch, capsys, command, recipe, flag, 9).startswith("a torus of 9 workers can't have")


@pytest.mark.integration
def test_check_prints_the_summary(monkeypatch, capsys, tmp_path):
    (tmp_path / "own.py").write_text(OWN)
    monkeypatch.setenv("COLUMNS", "200")
    assert call(monkeypatch, "check", changed(tmp_path, {"name": "torus", "rows": 2}), "--details") == 0
    out = " ".join(capsys.readouterr().out.split())
    assert "topology torus(rows=2) neighbours 3 per worker and step, with one message to each spectral gap 0.5: " in out
    assert (
        call(monkeypatch, "check", changed(tmp_path, {"name": "own.py:turning", "speed": 2}, workers=32), "--details")
        == 0
    )
    assert "topology turning(speed=2), with a period of 16 steps" in " ".join(capsys.readouterr().out.split())


@pytest.mark.slow
@pytest.mark.parametrize("ready", ["torus_gossip", "push_sum"])
def test_ready_recipes_run(ready, monkeypatch, capsys, tmp_path):
    assert call(monkeypatch, "check", RECIPES / f"{ready}.toml", "--details") == 0
    assert "spectral gap" in capsys.readouterr().out
    assert call(monkeypatch, "run", write_recipe(tmp_path, ready=ready), "--out", tmp_path / "run") == 0


@pytest.mark.integration
@pytest.mark.parametrize(
    ("topology", "size", "lines"),
    [
        (ring, 1, ["ring"]),
        (
            ring,
            8,
            [
                "ring",
                "2 per worker and step, with one message to each",
                "0.1953: a step of mixing without training multiplies the consensus distance by 0.8047379",
            ],
        ),
        (
            one_peer_exponential,
            16,
            [
                "one_peer_exponential, with a period of 4 steps",
                "1 per worker and step, with one message to each",
                "1: after 4 steps of mixing without training, all workers have their exact mean",
            ],
        ),
        (
            star,
            3000,
            [
                "star",
                "1 to 2999 per worker and step, with one message to each",
                "not computed for more than 2,000 workers; use `quorate.exchange.topology_spectrum.spectral_gap`",
            ],
        ),
        (complete, 1001, ["complete", "not analysed: it has more than 1,000,000 edges"]),
    ],
)
def test_topology_summary_has_the_expected_lines(topology, size, lines):
    assert [text for _, text in summarize(topology, size)] == lines


def test_of_a_graph_without_a_period_the_first_steps_are_analysed():
    def wandering(rank, size, step):
        return regular(rank, [(rank - 1 - step) % size])

    lines = dict(summarize(wandering, 64))
    assert lines["topology"] == "wandering, of which the first 32 steps are analysed"


@pytest.mark.integration
def test_a_gap_that_is_not_found_is_reported():
    def dented(rank, size, step):
        return regular(rank, [(rank - 1) % size, *([3] if rank == 9 else [])])

    assert dict(summarize(dented, 1600, push=True))["spectral gap"].startswith("not found: ")


def test_accepts_a_graph_that_is_connected_over_its_period():
    @periodic(2)
    def in_turns(rank, size, step):
        peer = rank ^ 1 if step % 2 else (rank + 1 if rank % 2 else rank - 1) % size
        return metropolis(rank, [peer], lambda _: 1)

    assert dict(summarize(in_turns, 6))["topology"] == "in_turns, with a period of 2 steps"


def test_a_graph_is_analysed_once():
    calls = []

    def counted(rank, size, step, *, shift=1):
        calls.append(rank)
        return regular(rank, [(rank + shift) % size])

    first = summarize(partial(counted, shift=1), 5)
    before = len(calls)
    assert summarize(partial(counted, shift=1), 5) == first
    assert len(calls) == before
    summarize(partial(counted, shift=2), 5)
    assert len(calls) > before


def test_accepts_settings_that_are_not_hashable():
    def listed(rank, size, step, *, shifts):
        return regular(rank, [(rank + shift) % size for shift in shifts])

    assert dict(summarize(partial(listed, shifts=[1, 2]), 5))["topology"] == "listed(shifts=[1, 2])"


def test_a_topology_s_own_errors_are_not_changed():
    with pytest.raises(RecipeError, match="a torus of 8 workers can't have rows = 3"):
        row(partial(torus, rows=3), 0, 8, 0)
    assert row(exponential, 0, 8, 0) == exponential(0, 8, 0)
