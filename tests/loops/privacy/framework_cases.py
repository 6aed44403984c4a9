"""Cases of `test_processes.py`: Lightning and Trainer as parties with `privacy`."""

from __future__ import annotations

import lightning
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import quorate
from quorate.integrations.lightning import QuorateStrategy
from quorate.integrations.transformers import distribute
from tests.integrations.launch import run_cases
from tests.loops.federation.machines import Federation, require_same
from tests.loops.privacy.runs import read_charges

ROWS, BATCH, EPOCHS = 200, 100, 3


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1, bias=False)

    def forward(self, inputs, labels, **_):  # so that Trainer counts the labels of a step
        return {"loss": mse_loss(self.layer(inputs)[:, 0], labels)}

    def training_step(self, batch, _):
        loss = self(**batch)["loss"]
        self.log("loss", loss, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.4)


def make_rows():
    return [{"inputs": each, "labels": 2 * each.sum()} for each in torch.randn(ROWS, 1)]


def describe(federation):
    privacy = quorate.DifferentialPrivacy(8, 1e-4)
    return {"federation": federation, "workers": 3, "samples": ROWS, "split_work": True, "privacy": privacy}


def fit_lightning(party, federation, accumulation=2):
    model = Regression()
    quiet = dict.fromkeys(("enable_progress_bar", "enable_model_summary", "enable_checkpointing", "logger"), False)
    strategy = QuorateStrategy(program="auto", **describe(federation))
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=1,
        strategy=strategy,
        max_epochs=EPOCHS,
        accumulate_grad_batches=accumulation,
        **quiet,
    )
    trainer.fit(model, DataLoader(make_rows(), BATCH // accumulation, shuffle=True))
    return model.state_dict()


def fit_trainer(party, federation, accumulation=2):
    model = Regression()
    training = {"num_train_epochs": EPOCHS, "optim": "sgd", "learning_rate": 0.6}
    training |= {"per_device_train_batch_size": BATCH // accumulation, "gradient_accumulation_steps": accumulation}
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "save_strategy": "no"}
    trainer = Trainer(model, TrainingArguments("output", **training, **quiet), train_dataset=make_rows())
    distribute(trainer, program="auto", **describe(federation)).train()
    return model.state_dict()


def require_private_fit(folder, fit):
    """Each step has two batches."""
    with Federation(folder) as net:
        states = [each.result() for each in [net.join(fit, party) for party in range(3)]]
        require_same(states)
        assert abs(float(states[0]["layer.weight"]) - 2) < 0.3
        drawn = 3 * ROWS * (1 - (1 - BATCH / 2 / (3 * ROWS)) ** 2)
        assert [(round(each["drawn"], 3), each["among"]) for each in read_charges(0, folder)] == [
            (round(drawn, 3), 600)
        ] * 18


def case_lightning(folder):
    require_private_fit(folder, fit_lightning)


def case_trainer(folder):
    require_private_fit(folder, fit_trainer)


if __name__ == "__main__":
    run_cases(globals())
