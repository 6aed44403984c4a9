import inspect

import pytest
import torch
from torch import nn

import quorate
from quorate.core import registry
from quorate.core.errors import QuorateError
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.top_k import TopK
from quorate.loops.settings import LoopSettings
from quorate.training.outer_optimizers.momentum import Momentum


def enter(*args, **settings):
    model = nn.Linear(1, 1)
    with quorate.distributed(model, torch.optim.SGD(model.parameters(), 0.1), *args, **settings) as loop:
        return loop


@pytest.mark.parametrize(
    ("codec", "expected"),
    [
        ({"name": "top_k", "ratio": 0.1}, ErrorFeedback(TopK(0.1))),
        ([{"name": "top_k", "ratio": 0.1}], TopK(0.1)),
        (["error_feedback", {"name": "top_k", "ratio": 0.2}], ErrorFeedback(TopK(0.2))),
        (TopK(0.3), TopK(0.3)),
    ],
)
def test_codecs_are_written_as_in_recipes(codec, expected):
    assert LoopSettings("synchronous_sgd", codec, {}).exchange.codec == expected


def test_a_program_and_its_parts_may_be_tables():
    given = {"period": {"tau": 5}, "outer_optimizer": {"lr": 0.5}}
    found = LoopSettings({"name": "diloco", "fragments": 2}, None, given).program.keywords
    assert (found["fragments"], found["outer_optimizer"]) == (2, Momentum(lr=0.5))
    assert [step for step in range(1, 12) if found["period"](step)] == [5, 10]


@pytest.mark.parametrize(
    ("program", "settings", "message"),
    [
        ("diloco", {}, "needs `period`.*\nhint: period=8"),
        ("diloco", {"perod": 3}, "no setting `perod`.*\n.*`period`"),
        ("local_sgd", {"period": 0}, "at least 1"),
        ("local_sgd", {"period": 2.5}, "whole number"),
        ("local_sgd", {"period": 2, "overlapp": 1}, "no setting `overlapp`.*\n.*overlap"),
        ("diloco", {"period": 2, "fragments": "two"}, "`fragments`"),
        ("diloco", {"period": 2, "keep": 2.0}, "`keep` is a fraction"),
        ("synchronous_sgd", {"period": 2}, "no setting `period`.*\n.*local_sgd"),
        ("local_sgd", {"period": "8"}, "whole number"),
        ("streaming_sgd", {"aggregator": "median"}, "takes the mean"),
        ("synchronous_sgd", {"codec": "topk"}, "top_k"),
        ("synchronous_sgd", {"codec": 3}, "must be a codec"),
        ("synchronous_sgd", {"device": "gpu"}, "`device` must be"),
        ("local", {}, "local_sgd"),
        ("pipeline", {}, "can't run in your own loop"),
        ("federated", {}, "can't run in your own loop"),
    ],
)
def test_wrong_settings_are_refused_in_a_single_process_too(program, settings, message):
    with pytest.raises(QuorateError, match=message):
        enter(program, **settings)


@pytest.mark.parametrize("settings", [{"staleness": 2}, {"servers": 2}, {"colocated": False}])
def test_servers_that_a_loop_can_not_be_are_refused(settings):
    LoopSettings("parameter_server", None, {}).require_runnable(3)
    with pytest.raises(QuorateError, match="loop"):
        LoopSettings("parameter_server", None, settings).require_runnable(3)


def test_sites_are_a_table():
    found = LoopSettings("hierarchical_local_sgd", None, {"period": 4, "site_period": 1, "sites": {"ranks": [[0, 1]]}})
    assert found.program.keywords["sites"].ranks == ((0, 1),)


def test_settings_that_the_loop_decides_are_refused_unless_they_are_off():
    with pytest.raises(QuorateError, match=r"`learning_rate` would have no effect.*\nhint: .*use a scheduler"):
        enter(learning_rate="cosine", steps=100)
    with pytest.raises(QuorateError, match=r"`split_work` would have no effect.*\nhint: .*around the loop's data"):
        enter({"name": "auto", "split_work": True})
    assert enter("auto", split_work=False) is None


@pytest.mark.parametrize("variable", ["SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE", "WORLD_SIZE"])
def test_processes_that_would_each_train_alone_are_refused(monkeypatch, variable):
    monkeypatch.setenv(variable, "1")
    assert enter() is None
    monkeypatch.setenv(variable, "4")
    with pytest.raises(QuorateError, match=r"has started 4 processes.*RANK.*\nhint: .*torchrun --nnodes"):
        enter()


@pytest.mark.parametrize(("aggregator", "f"), [("median", 3), ("krum", 2), ({"name": "median", "f": 1}, 1)])
def test_a_robust_aggregator_withstands_as_many_workers_as_it_can_by_default(monkeypatch, aggregator, f):
    assert enter(aggregator=aggregator) is None
    monkeypatch.setenv("WORLD_SIZE", "7")
    assert LoopSettings("synchronous_sgd", None, {"aggregator": aggregator}).exchange.aggregator.keywords["f"] == f


def test_all_settings_of_the_main_programs_and_of_a_federation_are_named_and_described():
    from quorate.loops.federation.setup import _DERIVED, Settings

    names = set(Settings.model_fields) - set(_DERIVED)
    for program in ("auto", "synchronous_sgd", "local_sgd", "streaming_sgd", "diloco"):
        names |= set(registry.settings(registry.find("program", program)))
    named = inspect.signature(quorate.distributed).parameters
    only_in_recipes = {"batch", "learning_rate", "split_work", "as_loop", "target_batch", "auxiliary"}
    assert names - set(named) == only_in_recipes
    assert [each for each in named if f" {each}: " not in quorate.distributed.__doc__] == []


def test_only_the_given_settings_are_passed_on_even_if_they_are_none(monkeypatch):
    passed = []
    monkeypatch.setattr("quorate.loops.distributed.LoopSettings", lambda program, codec, given: passed.append(given))
    enter(print, keep=None, period=3, mine=1)
    assert passed == [{"keep": None, "period": 3, "mine": 1}]


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_step_after_a_call_without_with_is_refused(is_kept):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    contexts = [quorate.distributed(model, optimizer=[optimizer])]
    if not is_kept:
        contexts.clear()
    with pytest.raises(QuorateError, match=r"without `with`.*\nhint: write `with quorate"):
        optimizer.step()


def test_contexts_may_be_created_before_they_are_entered():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for context in [quorate.distributed(model, optimizer) for _ in range(2)]:
        with context:
            optimizer.step()
    optimizer.step()
