"""The cost of compressed messages, as `quorate check` prints it."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core import units
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.sampled_k import SampledK
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.cost_model import SIZES, message_cost, predict_cost_tables
from quorate.exchange.encoding import index_coding
from quorate.exchange.exchange import Exchange
from quorate.exchange.sparse_collectives.ring import ring
from quorate.runs.recipe.builders import require_collective_communication
from tests.commands import call, refusal, write_recipe
from tests.tiny import randn, simulate

SLOW = {"latency": "5 ms", "uplink": "10 Mbit/s", "downlink": "10 Mbit/s"}
FEEDBACK = {"name": "error_feedback"}


@pytest.fixture
def checked(monkeypatch, capsys, tmp_path):
    """Check a recipe that passes; return the lines, spaces joined."""

    def check(**changes):
        assert call(monkeypatch, "check", write_recipe(tmp_path, changes), "--details") == 0
        return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]

    return check


@pytest.fixture
def refused(monkeypatch, capsys, tmp_path):
    """Check a recipe that does not pass; return the error."""
    return lambda ready="first_run", **changes: refusal(
        monkeypatch, capsys, "check", write_recipe(tmp_path, changes, ready)
    )


@pytest.mark.integration
def test_bytes_and_seconds_of_a_sparse_collective(checked):
    lines = checked(codec=[FEEDBACK, {"name": "top_k", "ratio": 0.01}], cluster=SLOW, workers=4)
    counts = [(round(size / 4), max(1, round(size / 400))) for size in SIZES]
    sent = [4 * k + index_coding.size(k, d) for d, k in counts]
    assert " ".join(["a worker sends", *map(units.size, sent)]) in lines
    assert " ".join(["state of the codec", *map(units.size, SIZES)]) in lines
    assert "density of the sum of 4 3.16 % 3.94 % 3.94 %" in lines
    assert any(line.endswith("updates are gathered, decoded and aggregated") for line in lines)
    start = lines.index("predicted time of an exchange of 1.00 kB 100 kB 10.0 MB")
    gathered = [units.seconds(10e-3 + 3 * each / 1.25e6) for each in sent]
    assert lines[start + 1] == " ".join(["gather (used)", *gathered])
    assert "auto chooses gather gather gather" in lines
    assert {line.split(" ")[0] for line in lines[start + 4 :]} == {"dense", "ring", "tree", "uncompressed"}
    assert "uncompressed 61.2 ms 180 ms 12.1 s" in lines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "wanted", "hint"),
    [
        ({"codec": [FEEDBACK, {"name": "top_k", "ratio": 0.1}], "workers": 50}, "4.56 s instead of 1.67 s", "tree"),
        ({"codec": [{"name": "int8"}], "workers": 20}, "3.82 s instead of 1.56 s", None),
    ],
)
def test_a_hint_where_compression_makes_an_exchange_slower(changes, wanted, hint, checked):
    lines = checked(**changes)
    start = lines.index(f"an update of 10.0 MB takes longer than uncompressed: {wanted}")
    if hint is None:
        assert lines[start + 1] == 'hint: [[codec]] name = "fp16", which is summed by an all-reduce, or fewer workers'
    else:
        assert lines[start + 1] == f'hint: name = "{hint}" in [sparse_collective]'
        better = checked(**changes, sparse_collective={"name": hint})
        assert not [line for line in better if "update of 10.0 MB takes longer" in line]


@pytest.mark.slow
def test_values_of_a_chain_are_decoded_before_they_are_summed(checked):
    chain = [FEEDBACK, {"name": "top_k"}, {"name": "int8"}]
    routes = {
        way: " ".join(checked(codec=chain, sparse_collective={"name": way})) for way in ("gather", "ring", "tree")
    }
    assert "updates are gathered, decoded and aggregated" in routes["gather"]
    assert "updates are summed by the sparse collective `ring`, with decoded values " in routes["ring"]
    assert "`tree`, with decoded values; dropped entries go into the workers' residuals " in routes["tree"]


@pytest.mark.integration
def test_messages_of_varying_length_are_measured_on_a_normal_update(checked):
    cost = message_cost(Exchange(ErrorFeedback(SampledK(0.01))), 10e6, 4)
    assert not cost.exact
    assert cost.sent == pytest.approx(4 * 25_000 + index_coding.size(25_000, 2_500_000), rel=1 / 3)
    assert any(line.startswith("a worker sends, about") for line in checked(codec=[FEEDBACK, {"name": "sampled_k"}]))


@pytest.mark.integration
def test_all_collectives_of_a_codec_are_counted(checked):
    lines = checked(codec=[{"name": "power_sgd"}], cluster=SLOW, workers=4)
    assert any(line.endswith("updates are summed by all-reduces of the codec's own messages") for line in lines)
    start = lines.index("an update of 1.00 kB takes longer than uncompressed: 120 ms instead of 61.2 ms")
    assert lines[start + 1].startswith('hint: name = "')
    assert any(line.startswith("direct 20.") for line in lines)  # two all-reduces of 10 ms


@pytest.mark.integration
def test_no_bytes_are_printed_for_uncompressed_updates(checked):
    lines = checked()
    assert not [line for line in lines if line.startswith(("a worker sends", "uncompressed", "hint"))]
    assert "all-reduce backend" in lines


@pytest.mark.integration
@pytest.mark.parametrize("way", ["gather", "ring"])
@pytest.mark.parametrize("codec", [TopK(0.01), SampledK(0.05), Chain((TopK(0.05), Int8()))])
def test_the_simulator_takes_the_seconds_that_were_predicted(way, codec):
    links, n, size = Cluster(seconds_per_sample=0.0, latency=0.01, uplink=1e5, downlink=1e5), 4, 100e3
    exchange = Exchange(codec, sparse_collective=ring) if way == "ring" else Exchange(codec)

    async def program(node):
        mine = randn(round(size / 4), seed=node.rank)
        await exchange(node, mine, exchange.init(mine), StepContext(0, node.rank, n, Rand(0)))
        return node.now()

    took = max(simulate(program, n, links))
    tables, _ = predict_cost_tables(exchange, way, links, n)
    row = [cells for cells in zip(*[column.cells for column in tables[1].columns], strict=True) if "(used)" in cells[0]]
    shown = float(row[0][1 + SIZES.index(size)].split()[0]) / {"ms": 1e3, "s": 1}[row[0][2].split()[1]]
    assert took == pytest.approx(shown, rel=0.15)


@pytest.mark.integration
def test_incompatible_codecs_and_collectives_are_refused(refused):
    sparse = partial(refused, sparse_collective={"name": "tree"})
    assert sparse(codec=[{"name": "top_k"}]).endswith(
        'hint: put [[codec]] name = "error_feedback" first, or name = "ring" in [sparse_collective]'
    )
    assert "begins with no sparsifier" in sparse(codec=[{"name": "fp16"}])
    assert "hint: leave out [sparse_collective]" in sparse("gossip", codec=[FEEDBACK, {"name": "top_k"}])
    assert "needs collective communication" in refused("gossip", codec=[{"name": "power_sgd"}])
    assert "did you mean `ring`?" in refused(codec=[FEEDBACK, {"name": "top_k"}], sparse_collective={"name": "rings"})


@pytest.mark.parametrize(
    ("exchange", "expected"),
    [
        (Exchange(PowerSgd()), "needs collectives of all workers, and `pairs` has none"),
        (
            Exchange(TopK(), sparse_collective=ring),
            "`pairs` has no collective of all workers",
        ),
    ],
)
def test_peer_to_peer_programs_refuse_collectives(exchange, expected):
    with pytest.raises(RecipeError, match=expected):
        require_collective_communication(exchange, "pairs")
    require_collective_communication(Exchange(TopK()), "pairs")


def test_cost_prediction_leaves_the_global_rng_unchanged():
    before = torch.get_rng_state()
    message_cost(Exchange(SampledK(0.1)), 1e3, 2)
    assert torch.equal(torch.get_rng_state(), before)
