from __future__ import annotations

from contextlib import nullcontext
from math import inf
from unittest import mock

import pytest
import torch
from torch.utils.data import DistributedSampler

from quorate.core.errors import QuorateError
from tests.integrations.in_process import Distributed, keep_global_state
from tests.integrations.launch import require_cases_pass
from tests.loops.work.stand_ins import Worker

with keep_global_state():
    from lightning.pytorch.callbacks import StochasticWeightAveraging
    from lightning.pytorch.strategies import DDPStrategy

    from quorate.integrations import lightning as integration


@pytest.mark.processes
def test_the_cases_of_the_strategy_pass_on_two_processes(tmp_path):
    require_cases_pass("lightning_cases", tmp_path)


FEDERATION = {"federation": "invitation.json"}
SPLIT = {"split_work": True}


@pytest.fixture
def distributed(monkeypatch):
    """Replaces everything that needs a process group or a real trainer."""
    distributed = Distributed()
    monkeypatch.setattr(integration, "distributed", distributed)
    monkeypatch.setattr(integration, "log_numbers", distributed.reports.append)
    monkeypatch.setattr(integration, "overlap_sigterm_checks", nullcontext)
    monkeypatch.setattr(integration, "lightning_work", mock.Mock())
    monkeypatch.setattr("quorate.integrations.lightning_shards.find_mesh", lambda _: None)
    monkeypatch.setattr(DDPStrategy, "setup_environment", mock.Mock())
    return distributed


def make_trainer(settings, processes=2, is_automatic=True, length=70, loader=(), schedulers=("scheduler",)):
    """Return a stand-in for a trainer, with a real strategy."""
    cluster = mock.Mock(world_size=lambda: processes)
    strategy = integration.QuorateStrategy("local_sgd", period=4, cluster_environment=cluster, **settings)
    trainer = mock.Mock(strategy=strategy, estimated_stepping_batches=length, callbacks=[], should_stop=False)
    trainer.lr_scheduler_configs = [mock.Mock(scheduler=each) for each in schedulers]
    trainer.fit_loop._combined_loader.flattened = [loader]
    strategy.connect(mock.Mock(trainer=trainer, automatic_optimization=is_automatic))
    strategy.optimizers = [Worker().optimizer]
    return trainer


def start_and_end(trainer):
    trainer.strategy.setup_environment()
    try:
        trainer.strategy.on_train_start()
    finally:
        trainer.strategy.on_train_end()


@pytest.mark.parametrize(
    ("settings", "options", "steps", "schedulers", "follows_clock"),
    [
        ({}, {}, None, None, False),
        (SPLIT, {"processes": 1}, None, None, False),
        (SPLIT, {}, 70, [], True),
        (SPLIT | {"steps": 9}, {}, 9, [], True),
        (SPLIT, {"length": inf}, None, [], True),
        (SPLIT, {"length": 0}, None, [], True),
        (SPLIT, {"is_automatic": False}, None, ["scheduler"], True),
        (SPLIT, {"loader": DistributedSampler(range(4), 2, 0)}, 70, ["scheduler"], True),
        (FEDERATION, {}, 70, ["scheduler"], False),
        (FEDERATION, {"schedulers": ()}, 70, None, False),
        (FEDERATION | SPLIT, {"processes": 1}, 70, [], True),
    ],
)
def test_the_loop_gets_the_length_and_the_schedulers_that_lightning_does_not_call(
    distributed, settings, options, steps, schedulers, follows_clock
):
    start_and_end(make_trainer(settings, **options))
    assert distributed.arguments.get("steps") == steps
    assert distributed.arguments.get("scheduler") == schedulers
    assert distributed.loop.is_adapted == ("federation" in settings)
    assert DDPStrategy.setup_environment.called
    work = integration.lightning_work
    for each in (work.keep_training_loader_whole, work.require_splittable, work.follow_clock):
        assert each.called == follows_clock


def test_a_module_without_optimizers_has_no_clock(distributed):
    trainer = make_trainer(SPLIT)
    trainer.strategy.optimizers = []
    start_and_end(trainer)
    assert not integration.lightning_work.follow_clock.called


def test_split_work_must_be_a_bool():
    with pytest.raises(QuorateError, match="True or False"):
        integration.QuorateStrategy(split_work="yes")


def test_a_federation_refuses_weight_averaging():
    trainer = make_trainer(FEDERATION)
    trainer.callbacks = [StochasticWeightAveraging(0.1)]
    with pytest.raises(QuorateError, match="different models"):
        trainer.strategy.setup(trainer)


def test_a_federation_gets_each_logged_value_once_and_the_undivided_loss(distributed):
    trainer = make_trainer(FEDERATION)
    trainer.strategy.loop = Worker()
    module = trainer.strategy.lightning_module
    trainer.accumulate_grad_batches = 3
    hooks = integration._EarlyHooks()
    trainer.callback_metrics = {"accuracy": torch.tensor(0.5), "norm": torch.tensor(2.0), "loss": torch.tensor(7.0)}
    hooks.on_train_batch_end(trainer, module, {"loss": 4.0})
    trainer.callback_metrics["norm"] = torch.tensor(2.0)
    hooks.on_train_batch_end(trainer, module, None)
    trainer.callback_metrics["accuracy"] = torch.tensor(0.75)
    hooks.on_train_end(trainer, module)
    assert distributed.reports == [{"accuracy": 0.5, "norm": 2, "loss": 12}, {"norm": 2}, {"accuracy": 0.75}]
    assert trainer.strategy.loop is None


def test_a_group_reports_nothing_and_ends_with_averages(distributed):
    trainer = make_trainer({})
    averaging = StochasticWeightAveraging(0.1)
    averaging._average_model = "copy"
    trainer.callbacks = [averaging]
    loop = mock.Mock(is_over=False)
    hooks = integration._EarlyHooks()
    for each in (None, loop):
        trainer.strategy.loop = each
        hooks.on_train_batch_end(trainer, None, None)
        hooks.on_train_end(trainer, None)
    assert distributed.reports == []
    loop._group.passes.synchronize.assert_called_once_with(is_last=True)
    loop.average_copy.assert_called_once_with("copy")


def test_a_trainer_stops_when_its_clock_has_reached_the_given_steps():
    trainer = make_trainer(FEDERATION | {"steps": 9})
    trainer.callback_metrics = {}
    loop = trainer.strategy.loop = Worker()
    loop.is_over = loop.clock.is_used = True
    for time in (8, 9):
        loop.clock.time = time
        integration._EarlyHooks().on_train_batch_end(trainer, None, None)
        assert trainer.should_stop == (time == 9)


def test_a_group_overlaps_the_checks_for_sigterm_during_training(distributed, monkeypatch):
    overlap = mock.MagicMock()
    monkeypatch.setattr(integration, "overlap_sigterm_checks", lambda _: overlap)
    start_and_end(make_trainer({}))
    assert overlap.__enter__.call_count == overlap.__exit__.call_count == 1


@pytest.mark.parametrize("has_new_seeds", [False, True])
def test_the_first_order_is_drawn_again_if_the_federation_has_changed_seeds(distributed, monkeypatch, has_new_seeds):
    monkeypatch.setattr(Worker, "_adapt_to_framework", lambda _: has_new_seeds)
    trainer = make_trainer(FEDERATION)
    fetcher = trainer.fit_loop._data_fetcher = mock.MagicMock()
    start_and_end(trainer)
    assert fetcher.__iter__.called == has_new_seeds
