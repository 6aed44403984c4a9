from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand, StepContext
from quorate.core.release_rules import RULES_OF_0_9
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.top_k import TopK
from quorate.runs.preparation import Launcher, prepare_run
from quorate.runs.preparation.exchange_checks import require_sound_exchange
from quorate.runs.recipe.recipe import resolve

TOP_K, FEEDBACK = {"name": "top_k", "ratio": 0.1}, {"name": "error_feedback"}
FLTRUST = {"aggregator": {"name": "fltrust", "f": 1}}
CODED = {"program": {"name": "coded_sgd", "steps": 2}, "code": {"name": "repetition", "s": 1}}
ATTACKED = CODED | {"attack": {"name": "sign_flip"}}
GOSSIP = {"program": {"name": "gossip", "steps": 2}, "topology": {"name": "ring"}}
ROUNDS = {"program": {"name": "federated", "rounds": 2, "cohort": 3}}


def make_recipe(tables):
    whole = {
        "workers": 6,
        "task": {"name": "digits", "hidden": 4},
        "program": {"name": "synchronous_sgd", "steps": 2},
        "optimizer": {"name": "sgd", "lr": 0.1},
    }
    return resolve(whole | tables, "recipe", Path())


def crash(rank):
    return {"cluster": {"event": [{"at": 1, "kind": "crash", "ranks": [rank]}]}}


@pytest.mark.parametrize(
    ("tables", "says"),
    [
        ({"codec": [TOP_K]}, r'is biased.*\nhint: put \[\[codec\]\] name = "error_feedback" first'),
        ({"codec": [TOP_K, {"name": "int8"}]}, "is biased"),
        ({"codec": [{"name": "sign"}]}, "is biased"),
        (ROUNDS | {"codec": [{"name": "int4"}]}, "is biased"),
        ({"aggregator": {"name": "monna", "f": 1, "own": 6}}, "trusts worker 6, but the ranks 0 to 5 train"),
        (FLTRUST | {"program": {"name": "parameter_server", "steps": 2, "backup": 1}}, "first updates that arrive"),
        (FLTRUST | {"program": {"name": "fed_buff", "rounds": 2, "buffer": 3, "concurrency": 4}}, "first updates"),
        (FLTRUST | crash(0), "another worker takes that rank"),
        (CODED | {"code": {"name": "detox", "aggregator": "fltrust"}}, "gives it the results of groups"),
        (ATTACKED | {"adversary": {"f": 2, "start": 1}}, r"ranks \[3, 4, 5\], outvote s = 1.*\nhint: a larger `s`"),
        (ATTACKED | {"adversary": {"f": 2, "resample_each_step": True}}, "can outvote s = 1"),
    ],
)
def test_a_new_run_is_refused_before_its_data_are_loaded(tables, says):
    with pytest.raises(RecipeError, match=says):
        prepare_run(make_recipe(tables), 6, pytest.fail, Launcher(simulated=True))


@pytest.mark.parametrize(
    "tables",
    [
        *({"codec": [{"name": name}]} for name in ("fp16", "bf16", "fp8", "int8", "qsgd", "power_sgd", "adaptive")),
        {"codec": [FEEDBACK, TOP_K]},
        {"codec": [{"name": "momentum"}]},
        {"codec": [{"name": "random_k", "scaled": True}]},
        {"codec": [{"name": "sign"}], "aggregator": {"name": "majority_vote"}},
        GOSSIP | {"codec": [TOP_K]},
        {"program": {"name": "streaming_sgd", "steps": 2}, "codec": [{"name": "int4"}]},
        {"program": {"name": "split_learning", "steps": 2}, "codec": [TOP_K]},
        GOSSIP | FLTRUST | crash(0),
        ROUNDS | FLTRUST,
        FLTRUST | crash(5),
        ATTACKED | {"adversary": {"ranks": [0, 3]}},
    ],
    ids=str,
)
def test_sound_recipes_pass(tables):
    require_sound_exchange(make_recipe(tables), 6, False)


def test_a_stored_run_keeps_its_biased_codec():
    def load(recipe):
        raise LookupError

    with pytest.raises(LookupError):
        prepare_run(replace(make_recipe({"codec": [TOP_K]}), run_rules=RULES_OF_0_9), 6, load, Launcher(simulated=True))


def test_feedback_without_a_residual_sends_what_the_codec_sends_alone():
    codec, like = ErrorFeedback(TopK(0.1), decay=0), torch.zeros(50)
    state = codec.init(like)
    for step, update in enumerate(torch.randn(3, 50, generator=Rand(0).generator())):
        at = StepContext(step, 0, 2, Rand(0))
        head, side, state = codec.encode(update.clone(), state, at)
        expected = torch.where(update.abs() >= update.abs().topk(5).values[-1], update, 0)
        assert torch.equal(codec.decode(head, side, like, at), expected)
