"""Trainer and Lightning save in the middle of the second epoch, and resume from there."""

from __future__ import annotations

import os
from functools import partial
from unittest import mock

import lightning
import pytest
import torch.distributed as dist
from accelerate.state import AcceleratorState
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

from quorate.integrations.lightning import QuorateStrategy
from quorate.integrations.trainer_shards import _prepare_within
from quorate.integrations.transformers import distribute
from quorate.loops.work.work import OPEN
from tests.conformance.resuming import own_loops
from tests.conformance.resuming.cells import ONE_MACHINE
from tests.conformance.resuming.own_loops import BATCH, STEPS, TOTAL, compute_loss, compute_rate, sum_weights
from tests.loops.transports import gather, on_slow_link

SAVED = STEPS + STEPS // 2
_OPTIMIZERS = {"AdamW": "adamw_torch", "SGD": "sgd", "AdamW8bit": "adamw_bnb_8bit"}


class Seen:
    """The global steps of a run, at each of which the rate and the clock are checked."""

    def __init__(self):
        self.steps = []

    def check(self, step, optimizer):
        assert optimizer.param_groups[0]["lr"] == pytest.approx(compute_rate(step))
        assert all(each.loop.steps == step for each in OPEN.get())
        self.steps.append(step)


class TrainerModel(nn.Module):
    def __init__(self, seed):
        super().__init__()
        self.layers = own_loops.make_model(seed)

    def forward(self, labels):
        return {"loss": compute_loss(self.layers, labels)}


def run_trainer(cell, folder, device, nodes, checkpoint):
    seen = Seen()

    class Check(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
            seen.check(state.global_step, optimizer)

    AcceleratorState._reset_state(reset_partial_state=True)
    is_plain = nodes == ONE_MACHINE  # its processes divide one machine's batch, by DDP or by FSDP2
    sharding = {"fsdp": True, "fsdp_config": {"state_dict_type": f"{cell.way.upper()}_STATE_DICT"}}
    arguments = TrainingArguments(
        folder,
        num_train_epochs=3,
        per_device_train_batch_size=BATCH * nodes // 4 if cell.is_sharded or is_plain else BATCH,
        learning_rate=own_loops.RATE,
        optim=_OPTIMIZERS[cell.optimizer],
        save_steps=SAVED,
        report_to="none",
        disable_tqdm=True,
        ddp_timeout=40,
        use_cpu=device == "cpu",
        **(sharding if cell.is_sharded else {}),
    )
    model = TrainerModel(seed=int(checkpoint is not None))
    samples = [{"labels": row} for row in own_loops.make_data()]
    trainer = Trainer(model, arguments, train_dataset=samples, callbacks=[Check()])
    if not is_plain:
        distribute(trainer, "auto", split_work=True)
    elif cell.is_sharded:  # FSDP2's default mesh does not know emulated GPUs
        trainer.accelerator.prepare = partial(
            _prepare_within, own_loops.make_mesh(device, 1), trainer.accelerator.prepare
        )
    assert trainer.train(checkpoint and str(checkpoint)).global_step == TOTAL
    return seen.steps, model, folder / f"checkpoint-{SAVED}"


class Module(lightning.LightningModule):
    def __init__(self, cell, seed):
        super().__init__()
        self.cell = cell
        self.layers = own_loops.make_model(seed)
        self.seen = Seen()

    def configure_model(self):
        if self.cell.is_sharded:
            fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch):
        self.seen.check(self.global_step, self.trainer.optimizers[0])
        return compute_loss(self.layers, batch)

    def configure_optimizers(self):
        optimizer, scheduler = own_loops.make_optimizer(self.cell.optimizer, self.parameters())
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def run_lightning(cell, folder, device, nodes, checkpoint):
    is_plain = nodes == ONE_MACHINE
    strategy = QuorateStrategy("auto", timeout=40, split_work=True)
    if is_plain:
        plain = lightning.pytorch.strategies
        strategy = plain.ModelParallelStrategy(4, 1) if cell.is_sharded else plain.DDPStrategy()
    trainer = lightning.Trainer(
        accelerator=device,
        devices=4,
        strategy=strategy,
        max_epochs=3,
        callbacks=[ModelCheckpoint(folder, "{step}", every_n_train_steps=SAVED, save_top_k=-1)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module(cell, seed=int(checkpoint is not None))
    batch = BATCH * nodes // 4 if cell.is_sharded or is_plain else BATCH
    trainer.fit(module, DataLoader(own_loops.make_data(), batch, shuffle=True), ckpt_path=checkpoint)
    assert trainer.global_step == TOTAL
    return module.seen.steps, module, folder / f"step={SAVED}.ckpt"


def run_in_group(cell, folder, device):
    run = run_trainer if cell.framework == "Trainer" else run_lightning
    with mock.patch.dict(os.environ), on_slow_link():  # the frameworks leave their settings in the environment
        own_loops.use_nodes(cell.saved_by)
        _, _, checkpoint = run(cell, folder / "first", device, cell.saved_by, None)
        dist.barrier()
        own_loops.use_nodes(cell.resumed_by)
        steps, model, _ = run(cell, folder / "second", device, cell.resumed_by, checkpoint)
    assert (steps[0], steps[-1]) == (SAVED, TOTAL - 1)
    assert len(set(gather(sum_weights(model)))) == 1
