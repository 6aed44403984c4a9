"""A `Trainer` with `split_work`, as the first of four workers."""

import copy
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader, IterableDataset

from quorate.core.errors import QuorateError
from quorate.integrations.trainer_work import TrainerWork
from quorate.integrations.transformers import distribute
from tests.integrations.small_trainer import ROWS, make_trainer, replace_distributed
from tests.loops.work.stand_ins import Worker


@pytest.fixture
def distributed():
    with replace_distributed() as distributed:
        yield distributed


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


@pytest.mark.integration
@pytest.mark.parametrize("data", [ROWS, Stream()])
def test_fewer_steps_give_the_logs_and_saves_of_a_plain_trainer(distributed, tmp_path, data):
    plain = make_trainer(tmp_path, data)
    plain.train()
    trainer = make_trainer(tmp_path, data)
    distribute(trainer, "local_sgd", period=4, federation="invitation.json", split_work=True).train()
    assert trainer.events == plain.events
    assert distributed.loop.clock.time == 20
    assert distributed.loop.clock.made <= 8
    assert distributed.loop.link.warnings == []


@pytest.fixture
def resumed(distributed, tmp_path):
    """A trainer with its work and its loader, after 9 batches of its second epoch."""
    trainer = make_trainer(tmp_path, train_sampling_strategy="sequential")
    work = TrainerWork(trainer)
    trainer.create_optimizer_and_scheduler(50)
    trainer.state.global_step = 35
    with work.attach():
        loader = trainer.callback_handler.train_dataloader = trainer.get_train_dataloader()
        loader.set_epoch(1)
        yield trainer, work, trainer.get_resumed_dataloader(loader, 9)


def test_only_the_resumed_epoch_begins_in_the_middle(resumed):
    trainer, work, loader = resumed
    worker = Worker()
    with worker.open(), ExitStack() as stack:
        work.begin(stack)
        assert worker.clock.time == 35
        batches, _ = trainer.get_batch_samples(iter(loader), 2, trainer.args.device)
        assert [int(each["labels"]) for each in batches] == [12, 16]  # of four workers' first
        work.skip(0, 0)
        assert trainer.state.epoch == 1 + 11 / 26
        assert len(list(loader)) == 26 - 9
        work.end_epoch()
        assert len(list(loader)) == 26


def test_the_loader_is_not_sharded_and_passes_the_epoch_on(resumed):
    _, _, loader = resumed
    assert type(loader.loader) is DataLoader
    epochs = []
    parts = {name: SimpleNamespace(set_epoch=epochs.append) for name in ("batch_sampler", "sampler", "dataset")}
    loader.loader = SimpleNamespace(set_epoch=epochs.append, **parts)
    copy.copy(loader).set_epoch(3)
    assert epochs == [3] * 4


def test_a_scheduler_that_can_not_be_called_is_refused(resumed):
    trainer, work, _ = resumed
    with Worker().open(), ExitStack() as stack:
        trainer.lr_scheduler = SimpleNamespace(scheduler=trainer.lr_scheduler)  # as Accelerate wraps it
        work.begin(stack)
        trainer.lr_scheduler.scheduler = object()
        with pytest.raises(QuorateError, match="can't call a `object`"):
            work.begin(stack)


def make_work(**arguments):
    arguments = SimpleNamespace(**{"seed": 1, "data_seed": None} | arguments)
    return TrainerWork(SimpleNamespace(args=arguments, get_batch_samples=print, get_resumed_dataloader=print))


def test_trainers_that_divide_their_batches_themselves_are_refused():
    with pytest.raises(QuorateError, match="divides the data itself"):
        make_work(train_sampling_strategy="batch_rebalance")
    with pytest.raises(QuorateError, match="shares its generations"):
        make_work(num_generations=4)


@pytest.mark.integration
def test_the_data_seed_decides_the_order(distributed, tmp_path):
    def list_samples(**seeds):
        trainer = make_trainer(tmp_path, max_steps=2, **seeds)
        distribute(trainer, "local_sgd", period=4, federation="invitation.json", split_work=True).train()
        return trainer.model.samples

    assert list_samples(data_seed=1) == list_samples(data_seed=1, seed=7) != list_samples(data_seed=2)
