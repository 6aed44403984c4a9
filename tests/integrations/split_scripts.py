"""Scripts for one machine that record what their framework does. Without settings, they run without Quorate."""

from __future__ import annotations

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint, WeightAveraging
from lightning.pytorch.loggers.logger import DummyLogger
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

from quorate.integrations.lightning import QuorateStrategy
from quorate.integrations.transformers import distribute

NOISE = torch.randn(61, 256, generator=torch.Generator().manual_seed(0))
ROWS = [{"labels": number} for number in range(len(NOISE))]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


class Module(lightning.LightningModule):
    """Its loss is always 3, and its gradients are noise, so that two workers gain much."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.weight = torch.nn.Parameter(torch.zeros(256))
        self.events = []
        self.samples = []

    def forward(self, labels):
        product = (NOISE[labels] @ self.weight).mean()
        if self.training:  # a repeat calls no such hook
            product.register_hook(lambda _: self.samples.extend(labels.tolist()))
        return {"loss": 3 + (product - product.detach())}

    def training_step(self, batch, _):
        loss = self(**batch.get("first", batch))["loss"]
        self.log("loss", loss)
        if not self.automatic_optimization:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
            self.lr_schedulers().step()
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step", "frequency": 3}]

    def record(self, *event):
        rate = round(self.trainer.optimizers[0].param_groups[0]["lr"], 9)
        batch = self.trainer.fit_loop.epoch_loop.batch_idx
        self.events.append((self.global_step, self.current_epoch, batch, rate, *event))

    def validation_step(self, *_):
        self.record("validation")

    def on_save_checkpoint(self, _):
        self.record("save")

    def on_train_epoch_end(self):
        averages = [each._average_model for each in self.trainer.callbacks if isinstance(each, WeightAveraging)]
        self.record("epoch", [int(each.n_averaged) for each in averages])


def fit_lightning(folder, settings=None, loader=None, checkpoint=None, manual=False, averages=False, **options):
    module = Module()
    module.automatic_optimization = not manual

    class Logger(DummyLogger):
        def log_metrics(self, metrics, step):
            module.record("log", step, metrics["loss"])

    callbacks = [ModelCheckpoint(folder, "{step}", every_n_train_steps=17, save_top_k=-1)]
    if averages:
        callbacks.append(WeightAveraging())
    options = {"devices": 1, "max_steps": 70, "log_every_n_steps": 10, "num_sanity_val_steps": 0} | options
    if settings:
        options["strategy"] = QuorateStrategy(split_work=True, **settings)
        options["devices"] = 1 if "federation" in settings else 2
    quiet = {"accelerator": "cpu", "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(logger=Logger(), callbacks=callbacks, **quiet, **options)
    if loader is None:
        loader = DataLoader(ROWS, shuffle=True)
    trainer.fit(module, loader, DataLoader(ROWS[:2], 2), ckpt_path=checkpoint)
    return module


def fit_trainer(folder, settings=None, data=ROWS, checkpoint=None, callbacks=(), **options):
    module = Module()

    class Recorder(TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            values = {name: round(each, 6) for name, each in logs.items() if name.endswith(("loss", "rate"))}
            module.events.append((state.global_step, state.epoch, values))

        def on_save(self, args, state, control, **_):
            module.events.append((state.global_step, state.epoch, "save"))

        def on_epoch_end(self, args, state, control, **_):
            module.events.append((state.global_step, state.epoch, "epoch"))

    intervals = {"max_steps": 70, "eval_strategy": "steps", "eval_steps": 23, "save_steps": 17, "logging_steps": 10}
    training = {"per_device_train_batch_size": 1, "learning_rate": 0.01, "warmup_steps": 8}
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "ddp_timeout": 60}
    arguments = TrainingArguments(folder, **intervals | training | quiet | options)
    trainer = Trainer(module, arguments, train_dataset=data, eval_dataset=ROWS[:2], callbacks=[Recorder, *callbacks])
    if settings:
        distribute(trainer, split_work=True, **settings)
    trainer.train(checkpoint)
    return module
