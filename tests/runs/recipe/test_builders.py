from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from quorate.core.errors import RecipeError
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.collectives.ring import ring
from quorate.exchange.exchange import Exchange
from quorate.exchange.sparse_collectives.tree import tree
from quorate.runs.recipe.builders import build_codec_chain, build_exchange, require_collective_communication

HERE = Path()
TABLES = {name: {"name": name} for name in ("error_feedback", "top_k", "int8", "identity")}


@pytest.mark.parametrize(
    ("names", "codec"),
    [
        ([], Identity()),
        (["top_k"], TopK()),
        (["top_k", "int8"], Chain((TopK(), Int8()))),
        (["error_feedback", "top_k"], ErrorFeedback(TopK())),
        (["error_feedback", "top_k", "int8"], ErrorFeedback(Chain((TopK(), Int8())))),
        (["identity", "error_feedback", "int8"], Chain((Identity(), ErrorFeedback(Int8())))),
    ],
)
def test_codec_tables_chain_in_order_and_wrappers_enclose_the_rest(names, codec):
    assert build_codec_chain("codec", [TABLES[name] for name in names], HERE) == codec


def test_disabled_codec_becomes_identity():
    assert build_codec_chain("codec", [{"name": "adaptive", "enabled": False}], HERE) == Identity()


@pytest.mark.parametrize("name", ["top_k", "random_k", "gaussian_k", "sampled_k", "redsync", "dgc_sample"])
@pytest.mark.parametrize("ratio", [0, -1, 1.5])
def test_invalid_ratio_is_refused_with_a_valid_hint(name, ratio):
    with pytest.raises(RecipeError, match=rf"\[codec\] `ratio`: input should be .*, got {ratio}") as error:
        build_codec_chain("codec", [{"name": name, "ratio": ratio}], HERE)
    assert error.value.hint == "ratio = 0.001"
    assert build_codec_chain("codec", [{"name": name, **tomllib.loads(error.value.hint)}], HERE).ratio == 0.001


@pytest.mark.parametrize(
    ("tables", "says"),
    [
        (
            [{"name": "chain"}],
            "`chain` can't be named in a recipe\nhint: one [[codec]] table for each codec, in their order",
        ),
        ([{"name": "chain", "parts": []}], "`chain` can't be named in a recipe"),
        ([{"name": "chains"}], "unknown codec `chains`\nhint: known: `adaptive`, `bf16`"),
        ([TABLES["error_feedback"]], "`error_feedback` wraps the codecs that follow it, but there are none"),
        ([TABLES["int8"], TABLES["error_feedback"]], 'put [[codec]] name = "error_feedback" first'),
        ([{}], "[codec] needs `name`, a string, got None"),
    ],
)
def test_invalid_codec_tables_are_refused(tables, says):
    with pytest.raises(RecipeError) as error:
        build_codec_chain("codec", tables, HERE)
    assert says in str(error.value)
    assert "`chain`," not in str(error.value)


def test_an_exchange_is_put_together_from_its_tables():
    tables = {"codec": [], "aggregator": {"name": "mean"}, "collective": {"name": "ring"}}
    exchange = build_exchange(tables | {"sparse_collective": {"name": "gather"}}, HERE)
    assert (exchange.codec, exchange.aggregator, exchange.collective) == (Identity(), mean, ring)
    tables |= {"codec": [TABLES["top_k"]], "collective": {"name": "backend"}, "sparse_collective": {"name": "tree"}}
    with pytest.raises(RecipeError, match="drops entries from the sum, which would be lost without error feedback"):
        build_exchange(tables, HERE)
    tables["codec"] = [TABLES["error_feedback"], TABLES["top_k"]]
    assert build_exchange(tables, HERE).sparse_collective is tree


@pytest.mark.parametrize(
    ("exchange", "says"),
    [
        (Exchange(PowerSgd(rank=2)), "power_sgd(rank=2) needs collectives of all workers, and `pairs` has none"),
        (Exchange(ErrorFeedback(TopK()), sparse_collective=tree), "`pairs` has no collective of all workers"),
    ],
)
def test_collective_exchange_is_refused_in_peer_to_peer_programs(exchange, says):
    with pytest.raises(RecipeError) as error:
        require_collective_communication(exchange, "pairs")
    assert says in error.value.problem
    assert error.value.hint


@pytest.mark.parametrize("exchange", [Exchange(), Exchange(ErrorFeedback(TopK())), Exchange(collective=ring)])
def test_point_to_point_exchange_is_accepted_in_peer_to_peer_programs(exchange):
    require_collective_communication(exchange, "pairs")
