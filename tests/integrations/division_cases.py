"""Trainer, Lightning and Accelerate divide their accumulation on three processes, and get one process's model."""

from __future__ import annotations

import io
import tempfile
from contextlib import nullcontext, redirect_stderr
from functools import partial

import lightning
import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainingArguments

import quorate
from quorate.integrations.lightning import QuorateStrategy
from quorate.integrations.transformers import distribute
from tests.integrations.launch import run_cases
from tests.loops.work.accumulating_scripts import INPUTS, TARGETS
from tests.loops.work.division_cases import set_useless_link

RANKS = 3
ROWS = [{"inputs": inputs.float(), "labels": labels} for inputs, labels in zip(INPUTS[:90], TARGETS, strict=False)]
EXACT = {"program": "synchronous_sgd", "divide": True}


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


class Tagger(lightning.LightningModule):
    """It divides its loss by the tokens of the whole step if it is told them, as a language model does."""

    accepts_loss_kwargs = True
    main_input_name = "labels"

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.linear = nn.Linear(8, 4)
        self.rows = []
        self.events = []

    def forward(self, inputs, labels, num_items_in_batch=None):
        total = functional.cross_entropy(self.linear(inputs).flatten(0, 1), labels.flatten(), reduction="sum")
        total.register_hook(lambda _: self.rows.append(len(inputs)))  # which a repeat does not call
        return {"loss": total / (labels.numel() if num_items_in_batch is None else num_items_in_batch)}

    def num_parameters(self, exclude_embeddings):
        return 36

    def training_step(self, batch):
        return self(**batch)["loss"]

    def validation_step(self, *_):
        self.events.append((self.global_step, self.trainer.fit_loop.epoch_loop.batch_idx))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def fit_trainer(folder, settings=None, data=ROWS, counts_tokens=True, **options):
    model = Tagger()
    model.accepts_loss_kwargs = counts_tokens
    training = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 7, "num_train_epochs": 2}
    training |= {"optim": "sgd", "learning_rate": 0.5, "max_grad_norm": 0.2, "train_sampling_strategy": "sequential"}
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "ddp_timeout": 60, "save_strategy": "no"}
    trainer = Trainer(model, TrainingArguments(folder, **training | quiet | options), train_dataset=data)
    if settings:
        distribute(trainer, split_work=True, **settings)
    model.loss = trainer.train().training_loss
    model.events.append((trainer.state.global_step, trainer.state.epoch))
    model.counts = (trainer.state.num_input_tokens_seen, trainer.state.total_flos)
    return model


def fit_lightning(folder, settings=None, data=ROWS, batch=2, **options):
    model = Tagger()
    options = {"accumulate_grad_batches": 7, "max_epochs": 2, "gradient_clip_val": 0.2, "devices": 1} | options
    if settings:
        options |= {"strategy": QuorateStrategy(split_work=True, **settings), "devices": RANKS}
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(accelerator="cpu", logger=False, num_sanity_val_steps=0, **quiet, **options)
    trainer.fit(model, DataLoader(data, batch), DataLoader(ROWS[:1]))
    model.events.append(trainer.optimizers[0].param_groups[0]["lr"])
    return model


def fit_accelerate(folder, settings=None):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=7)
    model = Tagger()
    wrapped, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9))
    with quorate.distributed(wrapped, optimizer, **settings) if settings else nullcontext():
        for _ in range(2):
            for batch in (quorate.split_work if settings else iter)(DataLoader(ROWS, 2)):
                with accelerator.accumulate(wrapped):
                    accelerator.backward(wrapped(**batch)["loss"])
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(wrapped.parameters(), 0.2)
                    optimizer.step()
                    optimizer.zero_grad()
    model.events.append(accelerator.step)
    return model


SCRIPTS = {
    "trainer": partial(fit_trainer, include_num_input_tokens_seen="all"),
    "trainer with means": partial(fit_trainer, counts_tokens=False),
    "trainer with own tokens": partial(fit_trainer, average_tokens_across_devices=False, gradient_accumulation_steps=2),
    "trainer with a stream": partial(fit_trainer, data=Stream(), max_steps=12),
    "lightning": partial(fit_lightning, val_check_interval=37),
    "lightning with a stream": partial(fit_lightning, data=Stream()),
    "accelerate": fit_accelerate,
}
CUT = {
    "trainer, cut": partial(fit_trainer, per_device_train_batch_size=11, gradient_accumulation_steps=1),
    "lightning, cut": partial(fit_lightning, batch=9, accumulate_grad_batches=1),
}
PLAIN = {}


def get_weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def require_plain_model(name, model):
    plain = PLAIN[name]
    assert model.events == plain.events, (name, model.events, plain.events)
    assert torch.allclose(get_weights(model), get_weights(plain), atol=1e-5), name
    assert sum(model.rows) < 0.65 * sum(plain.rows), (name, sum(model.rows))


def case_averaged_gradients_give_one_machines_model(folder):
    for name, fit in SCRIPTS.items():
        require_plain_model(name, fit(folder, EXACT))


def case_a_link_that_gains_nothing_gives_one_machines_model(folder):
    for name in ("trainer", "lightning", "accelerate"):
        with pytest.MonkeyPatch.context() as patch:
            set_useless_link(patch)
            model = SCRIPTS[name](folder, {"program": "auto"})
        assert model.events == PLAIN[name].events, name
        assert torch.allclose(get_weights(model), get_weights(PLAIN[name]), atol=1e-5), name


def case_with_unequal_shares_each_process_has_one_machines_loss_tokens_and_operations(folder):
    model = SCRIPTS["trainer"](folder, EXACT)
    assert model.loss == pytest.approx(PLAIN["trainer"].loss, rel=1e-4)
    assert model.counts == pytest.approx(PLAIN["trainer"].counts)
    assert min(model.counts) > 0


def case_cut_batches_give_one_machines_model(folder):
    for name, fit in CUT.items():
        require_plain_model(name, fit(folder, {"cut_batches": True}))


def case_a_divided_batch_is_asked_for_and_gives_one_machines_model(folder):
    with redirect_stderr(io.StringIO()) as output:
        CUT["lightning, cut"](folder, {"program": "synchronous_sgd"}, max_epochs=1)
    assert ("already_divided=True" in output.getvalue()) == (dist.get_rank() == 0)
    model = CUT["lightning, cut"](folder, {"already_divided": True}, batch=3, use_distributed_sampler=True)
    assert model.events == PLAIN["lightning, cut"].events
    assert sum(model.rows) == sum(PLAIN["lightning, cut"].rows) / RANKS


if __name__ == "__main__":
    for script, fit in (SCRIPTS | CUT).items():
        with tempfile.TemporaryDirectory() as temporary:
            PLAIN[script] = fit(temporary)
    AcceleratorState._reset_state(reset_partial_state=True)
    run_cases(globals())
