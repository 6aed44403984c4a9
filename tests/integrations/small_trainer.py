"""A real `Trainer` of one parameter, whose `quorate.distributed` is a stand-in."""

from __future__ import annotations

from contextlib import contextmanager

import pytest
import torch
from accelerate.state import AcceleratorState, GradientState, PartialState
from transformers import Trainer, TrainerCallback, TrainingArguments

from tests.integrations.in_process import Distributed, keep_global_state

ROWS = [{"labels": number} for number in range(26)]


@contextmanager
def replace_distributed():
    distributed = Distributed()
    with keep_global_state(), pytest.MonkeyPatch.context() as patch:
        for each in (AcceleratorState, GradientState, PartialState):
            patch.setattr(each, "_shared_state", {})
        patch.setattr("gc.collect", lambda: 0)  # which takes longer than the training
        patch.setattr("quorate.integrations.transformers.distributed", distributed)
        patch.setattr("quorate.integrations.transformers.log_numbers", distributed.reports.append)
        yield distributed


class Model(torch.nn.Module):
    """Its loss is always 3."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))
        self.samples = []

    def forward(self, labels):
        self.samples += labels.tolist()
        return {"loss": 3 + 0 * self.weight}


class Recorder(TrainerCallback):
    """Records logs, saves and the ends of epochs; nothing is really saved."""

    def __init__(self):
        self.events = []

    def on_log(self, args, state, control, logs, **_):
        values = {name: round(each, 9) for name, each in logs.items() if name.endswith(("loss", "rate"))}
        self.events.append((state.global_step, state.epoch, values))

    def on_step_end(self, args, state, control, **_):
        if control.should_save:
            self.events.append((state.global_step, state.epoch, "save"))
        control.should_save = False

    def on_epoch_end(self, args, state, control, **_):
        self.events.append((state.global_step, state.epoch, "epoch"))


def make_trainer(folder, data=ROWS, **options):
    """Return a trainer, with the records of a `Recorder` as its `events`."""
    training = {"max_steps": 20, "logging_steps": 6, "save_steps": 17, "gradient_accumulation_steps": 2}
    small = {"per_device_train_batch_size": 1, "optim": "sgd", "max_grad_norm": 0}
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True}
    recorder = Recorder()
    arguments = TrainingArguments(folder, **training | small | quiet | options)
    trainer = Trainer(Model(), arguments, train_dataset=data, callbacks=[recorder])
    trainer.events = recorder.events
    return trainer
