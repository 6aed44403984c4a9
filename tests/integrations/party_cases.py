"""Lightning and Trainer as two parties with `split_work=True`, against a plain loop and against the pooled script."""

from __future__ import annotations

import os
from functools import partial
from itertools import cycle

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import quorate
from quorate.core.errors import QuorateError
from quorate.integrations.lightning import QuorateStrategy
from quorate.integrations.transformers import distribute
from tests.integrations import split_scripts
from tests.integrations.launch import run_cases
from tests.loops.federation.machines import Federation, require_same
from tests.loops.transports import gather, join

EPOCHS, BATCH, RATE, WARM_UP = 3, 4, 0.1, 5
SIZES = (16, 48)
STEPS = EPOCHS * sum(SIZES) // BATCH
EXACT = {"program": "synchronous_sgd", "max_gain": 1}
QUIET = dict.fromkeys(("enable_progress_bar", "enable_model_summary", "enable_checkpointing", "logger"), False)
ROWS = (split_scripts.ROWS[:20], split_scripts.ROWS[20:])


def make_rows(party):
    inputs = torch.randn(SIZES[party], 3, generator=torch.Generator().manual_seed(party)) + party
    return [{"inputs": each, "labels": each.sum() * (1 - 2 * party)} for each in inputs]


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(3, 1)

    def forward(self, inputs, labels):
        return {"loss": mse_loss(self.layer(inputs)[:, 0], labels)}

    def training_step(self, batch, _):
        return self(**batch)["loss"]

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), RATE)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def train_plain(get_factor):
    """Step with the parties' batches, each weighted by its share of the rows."""
    model = Regression()
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    loaders = [cycle(DataLoader(make_rows(party), BATCH)) for party in range(2)]
    for step in range(STEPS):
        optimizer.param_groups[0]["lr"] = RATE * get_factor(step)
        optimizer.zero_grad()
        sum(
            size / sum(SIZES) * model(**next(each))["loss"] for size, each in zip(SIZES, loaders, strict=True)
        ).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    return model.state_dict()


def fit_lightning(party, output, **settings):
    model = Regression()
    strategy = QuorateStrategy(split_work=True, samples=SIZES[party], **EXACT, **settings)
    options = {"devices": 1 if settings else 2, "max_epochs": EPOCHS, "gradient_clip_val": 1.0}
    trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, **options, **QUIET)
    trainer.fit(model, DataLoader(make_rows(party), BATCH))
    assert trainer.global_step == STEPS
    return model.state_dict()


def fit_trainer(party, output, **settings):
    model = Regression()
    training = {
        "num_train_epochs": EPOCHS,
        "per_device_train_batch_size": BATCH,
        "train_sampling_strategy": "sequential",
    }
    optimizer = {"optim": "sgd", "learning_rate": RATE, "warmup_steps": WARM_UP}
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "save_strategy": "no", "ddp_timeout": 60}
    trainer = Trainer(
        model, TrainingArguments(output, **training, **optimizer, **quiet), train_dataset=make_rows(party)
    )
    distribute(trainer, split_work=True, samples=SIZES[party], **EXACT, **settings).train()
    assert trainer.state.global_step == STEPS
    return model.state_dict()


SCHEDULES = {
    fit_lightning: lambda step: 0.5 ** (step * EPOCHS // STEPS),
    fit_trainer: lambda step: min(step / WARM_UP, (STEPS - step) / (STEPS - WARM_UP)),
}


def compare(where, fit, states):
    plain = train_plain(SCHEDULES[fit])
    error = max((states[0][key] - plain[key]).abs().max() for key in plain)
    print(f"{fit.__name__}, {where}: largest difference {error:.1e}")
    require_same(states, plain, 1e-5)


def case_parties_of_a_federation_make_the_steps_of_a_plain_loop(folder):
    """This comes first, since a fork can't use a process group that has begun."""
    fit = list(SCHEDULES)[int(os.environ["RANK"])]
    with Federation(folder / fit.__name__) as net:
        parties = [net.join(fit, party, output=folder / str(party), workers=2) for party in range(2)]
        compare("federation", fit, [each.result() for each in parties])


def case_parties_of_a_process_group_make_the_steps_of_a_plain_loop(folder):
    party = join()
    for fit in SCHEDULES:
        compare("process group", fit, gather(fit(party, folder)))


def case_a_trainer_has_the_events_of_the_pooled_script_in_fewer_steps_and_resumes(folder):
    party = join()
    fit = partial(split_scripts.fit_trainer, max_steps=-1, num_train_epochs=2, eval_strategy="no", logging_steps=0.1)
    settings = {"program": "synchronous_sgd", "samples": len(ROWS[party])}
    run = fit(folder / "parties", settings, ROWS[party])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(split_scripts, "distribute", partial(distribute, max_gain=1))
        pooled = fit(folder / "pooled", {"program": "synchronous_sgd"})
    assert run.events == pooled.events, (run.events, pooled.events)
    assert len(run.samples) < 0.85 * len(pooled.samples)
    assert set(run.samples) == {each["labels"] for each in ROWS[party]}
    resumed = fit(folder / "resumed", settings, ROWS[party], folder / "parties/checkpoint-68")
    assert resumed.events[:-1] == [each for each in run.events if each[0] > 68][:-1], resumed.events


def case_lightning_has_the_events_of_the_pooled_script_in_fewer_steps(folder):
    party = join()
    fit = partial(split_scripts.fit_lightning, max_steps=-1, max_epochs=2, val_check_interval=0.5)
    settings = {"program": "synchronous_sgd", "samples": len(ROWS[party])}
    run = fit(folder / "parties", settings, DataLoader(ROWS[party], shuffle=True))
    pooled = fit(folder / f"pooled-{party}")
    for own, expected in zip(run.events if party == 0 else (), pooled.events, strict=party == 0):
        assert own[:3] == expected[:3], (own, expected)
        assert own[3] == pytest.approx(expected[3], abs=5e-5), (own, expected)  # the rate, from 1e-3
    assert len(run.samples) < 0.85 * len(pooled.samples)


class OneCycle(Regression):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), RATE)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, RATE, self.trainer.estimated_stepping_batches)
        self.rates = []
        self.validations = []
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def training_step(self, batch, _):
        self.rates.append(self.trainer.optimizers[0].param_groups[0]["lr"])
        return super().training_step(batch, _)

    def validation_step(self, *_):
        self.validations.append(self.global_step)


def case_lightning_limits_and_validates_the_run_over_all_data_and_not_a_partys_own(folder):
    """The parties' own loaders give 32 and 96 steps, and an epoch over all data has 16."""
    party = join()
    model = OneCycle()
    strategy = QuorateStrategy(split_work=True, samples=SIZES[party], **EXACT)
    options = {"devices": 2, "max_epochs": 8, "max_steps": 64, "val_check_interval": 8, "num_sanity_val_steps": 0}
    trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, **options, **QUIET)
    loader = DataLoader(make_rows(party), BATCH)
    trainer.fit(model, loader, DataLoader(make_rows(0)[:2]))
    assert model.validations == list(range(8, 65, 8))
    assert model.rates.index(max(model.rates)) == pytest.approx(0.3 * 64, abs=3)
    assert model.rates[-1] < 0.01 * RATE


class Validated(Regression):
    pools = True

    def validation_step(self, batch, _):
        self.loss = self(**batch)["loss"].item()

    def on_validation_epoch_end(self):
        self.monitored = quorate.pool_metrics(loss=self.loss, samples=4)["loss"] if self.pools else self.loss
        self.log("loss", self.monitored)


def case_early_stopping_needs_the_pooled_metric(folder):
    party = join()

    def fit(model):
        strategy = QuorateStrategy(split_work=True, samples=SIZES[party], **EXACT)
        options = {"devices": 2, "max_epochs": 1, "num_sanity_val_steps": 0, "callbacks": [EarlyStopping("loss")]}
        trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, **options, **QUIET)
        trainer.fit(model, DataLoader(make_rows(party), BATCH), DataLoader(make_rows(party)[:4], 4))

    model = Validated()
    fit(model)
    assert model.monitored == pytest.approx(sum(gather(model.loss)) / 2)
    model.pools = False
    with pytest.raises(QuorateError, match="this party's own metrics"):
        fit(model)


if __name__ == "__main__":
    run_cases(globals())
