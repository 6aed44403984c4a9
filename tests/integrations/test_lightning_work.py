"""A real trainer of Lightning as the first of four workers, against the same trainer without Quorate."""

from __future__ import annotations

from contextlib import ExitStack
from unittest import mock

import pytest
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from quorate.core.errors import QuorateError
from tests.integrations.in_process import keep_global_state
from tests.loops.work.stand_ins import Worker

with keep_global_state():
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint, WeightAveraging
    from lightning.pytorch.loggers.logger import DummyLogger
    from lightning.pytorch.plugins.environments import LightningEnvironment
    from lightning.pytorch.trainer.states import RunningStage

    from quorate.integrations.lightning_work import follow_clock, keep_training_loader_whole, require_splittable

LOADER = DataLoader(range(22))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(22))


class Module(LightningModule):
    """Records the counters and the rate at each event. With manual optimization, it has two optimizers."""

    def __init__(self, stack, is_manual, has_plateau):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))
        self.stack = stack
        self.automatic_optimization = not is_manual
        self.has_plateau = has_plateau
        self.events = []
        self.samples = []
        self.updates = []
        self.batch_idx = None

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=1.0)
        if not self.automatic_optimization:
            return [optimizer, torch.optim.SGD(self.parameters())]
        schedulers = [{"scheduler": StepLR(optimizer, 1, 0.5), "interval": "step", "frequency": 2}]
        if self.has_plateau:
            for interval, frequency in (("step", 6), ("epoch", 1)):
                plateau = ReduceLROnPlateau(optimizer, patience=0, eps=0)
                schedulers.append({"scheduler": plateau, "interval": interval, "frequency": frequency, "monitor": "x"})
        return [optimizer], schedulers

    def on_train_start(self):
        if self.stack is not None:
            self.worker = Worker(optimizer=self.trainer.optimizers[0])
            self.stack.enter_context(self.worker.open())
            require_splittable(self.trainer)
            follow_clock(self.trainer, self.stack)

    def on_before_batch_transfer(self, batch, dataloader_idx):
        assert dataloader_idx == 0
        return batch

    def training_step(self, batch, batch_idx):
        if self.stack is None or not self.worker.is_repeating:
            self.samples.append((batch["rows"] if isinstance(batch, dict) else batch).tolist())
        self.batch_idx = batch_idx
        self.log("x", 1.0)
        if not self.automatic_optimization:
            for each in self.optimizers():
                each.step()
        return 2 * self.weight

    def record(self, *event):
        trainer = self.trainer
        progress = trainer.fit_loop.epoch_loop.batch_progress.state_dict()
        self.events.append(
            (*event, self.global_step, self.batch_idx, trainer.optimizers[0].param_groups[0]["lr"], progress)
        )

    def validation_step(self, batch):
        self.record("validation")

    def on_train_epoch_end(self):
        self.record("epoch")


def fit(splits, loader=LOADER, is_manual=False, has_plateau=False, prepare=lambda trainer: None, **options):
    stack = ExitStack()
    module = Module(stack if splits else None, is_manual, has_plateau)
    logger = DummyLogger()
    logger.log_metrics = lambda metrics, step: module.record("log", step)
    saver = ModelCheckpoint("unused", every_n_train_steps=26, save_top_k=-1)
    saver._save_checkpoint = lambda *_: module.record("save")
    averaging = WeightAveraging()
    averaging.setup = averaging._swap_models = averaging._copy_average_to_current = lambda *_, **__: None
    averaging._average_model = mock.Mock(update_parameters=lambda _: module.updates.append("update"))

    def should_update(step_idx=None, epoch_idx=None):
        if step_idx is None or step_idx % 3 == 0:
            return False
        module.updates.append(step_idx)
        return True

    averaging.should_update = should_update
    options = {"max_steps": 33, "log_every_n_steps": 15, "num_sanity_val_steps": 0} | options
    quiet = {"accelerator": "cpu", "enable_progress_bar": False, "enable_model_summary": False}
    with keep_global_state(), stack:
        trainer = Trainer(
            logger=logger, callbacks=[saver, averaging], plugins=LightningEnvironment(), **quiet, **options
        )
        prepare(trainer)
        trainer.fit(module, loader, DataLoader([0]))
    return module


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        {"val_check_interval": 7},
        {"val_check_interval": 16, "check_val_every_n_epoch": None, "has_plateau": True},
        {"accumulate_grad_batches": 2, "max_steps": 11, "log_every_n_steps": 5, "val_check_interval": 16},
        {"is_manual": True, "max_steps": 38, "log_every_n_steps": 8, "limit_val_batches": 0, "val_check_interval": 2},
        {"loader": DataLoader(Stream()), "max_steps": 24},
    ],
)
def test_fewer_batches_give_the_events_and_counters_of_a_plain_trainer(options):
    plain = fit(False, **options)
    module = fit(True, **options)
    assert module.events == plain.events
    assert module.updates == plain.updates
    assert module.samples[:3] == [[0], [4], [8]]
    assert len(module.samples) < 0.6 * len(plain.samples)
    assert module.worker.link.warnings == []


@pytest.mark.parametrize("loader", [LOADER, {"rows": LOADER}])
def test_a_limited_epoch_has_only_the_first_batches(loader):
    first, second, last = fit(True, loader, limit_train_batches=5, max_epochs=1).samples
    assert (first, second) == ([0], [4])
    assert last < [5]


def test_a_split_loader_and_an_epoch_without_gradients_are_left_to_lightning():
    shard = DataLoader(range(8), sampler=DistributedSampler(range(8), 2, 1, shuffle=False))
    assert fit(True, shard, max_epochs=1).samples == [[1], [3], [5], [7]]
    module = fit(True, max_steps=2, prepare=lambda trainer: setattr(trainer.fit_loop, "_skip_backward", True))
    assert module.samples == [[0], [1]]


def test_a_resumed_trainer_continues_its_clock_and_its_epoch():
    def resume(trainer):
        loop = trainer.fit_loop.epoch_loop
        loop.automatic_optimization.optim_progress.optimizer.step.total.completed = 9
        loop.batch_progress.current.load_state_dict(dict.fromkeys(("ready", "started", "processed", "completed"), 9))
        trainer.fit_loop.restarting = True

    module = fit(True, max_steps=11, prepare=resume)
    assert module.samples == [[12], [16]]
    assert (module.batch_idx, module.worker.clock.time) == (10, 11)


def test_only_the_training_loader_is_kept_from_a_distributed_sampler():
    class Connector:
        def _prepare_dataloader(self, dataloader, shuffle, mode):
            return "shard", dataloader, shuffle

    connector = Connector()
    keep_training_loader_whole(mock.Mock(_data_connector=connector, strategy=mock.Mock(_shards=1)))
    assert connector._prepare_dataloader(LOADER, True, RunningStage.TRAINING) is LOADER
    assert connector._prepare_dataloader(LOADER, False, RunningStage.VALIDATING) == ("shard", LOADER, False)


def test_a_training_step_that_takes_its_batches_itself_is_refused():
    trainer = mock.Mock(callbacks=[])
    trainer.lightning_module.training_step = lambda self, dataloader_iter: None
    with pytest.raises(QuorateError, match="dataloader_iter"):
        require_splittable(trainer)
