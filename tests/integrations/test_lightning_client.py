"""A LightningModule as the client of a federation, against federated averaging by hand over plain Lightning."""

from __future__ import annotations

import ast
import copy
import os
import runpy
import shutil
import signal
import warnings
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.integrations.lightning_client import lightning_task
from quorate.runs.recipe import recipe
from quorate.runs.run import simulate
from quorate.tasks.partitions.iid import iid
from quorate.training.training import Training
from tests.commands import output_of, result

pytestmark = pytest.mark.integration
EXAMPLE = Path(__file__).parents[2] / "examples" / "own_training" / "lightning_digits.py"
QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X.sum(dim=1, keepdim=True))


@pytest.fixture
def lightning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import lightning
    return lightning


def fit_plainly(lightning, model, seed, *loaders, **options):
    with warnings.catch_warnings(), torch.random.fork_rng():
        warnings.simplefilter("ignore")
        torch.manual_seed(seed)
        lightning.Trainer(accelerator="cpu", num_sanity_val_steps=0, **QUIET, **options).fit(model, *loaders)


def test_three_lines_are_added_to_an_ordinary_script():
    lines = EXAMPLE.read_text().splitlines()
    ordinary = ast.parse("\n".join(line for line in lines if not line.endswith("  # added")))
    assert sum(line.endswith("  # added") for line in lines) == 3
    del ordinary.body[0]  # the docstring
    assert "quorate" not in ast.unparse(ordinary)
    assert "lightning_task" not in ast.unparse(ordinary)


@pytest.mark.slow
@pytest.mark.processes
def test_a_real_federation_with_secure_aggregation_equals_the_simulation_and_a_loop_by_hand(lightning, tmp_path):
    shutil.copy(EXAMPLE, tmp_path)
    text = EXAMPLE.with_suffix(".toml").read_text().replace("rounds = 5", "rounds = 2")
    (path := tmp_path / "digits.toml").write_text(f"{text}\n[comparison]\nclients = 0\n")
    code, out, err = output_of("run", path, "--workers", 3, "--out", tmp_path / "real", "--json", QUORATE_REPEATABLE=1)
    assert code == 0, err
    read = recipe.load(path)
    simulated = simulate(read, 3, tmp_path / "simulated")
    assert result(out)["parameters_sha256"] == simulated["parameters_sha256"]
    assert result(out)["accuracy"] == simulated["accuracy"] > 0.6
    assert not [*tmp_path.rglob("lightning_logs"), *tmp_path.rglob("*.ckpt")]

    script, training = runpy.run_path(str(EXAMPLE)), read.training(3, None)
    digits, weights = script["Digits"](), copy.deepcopy(training.gradient.objective.model.state_dict())
    digits.setup("fit")
    for number in range(2):
        total = dict.fromkeys(weights, 0.0)
        for client, shard in enumerate(training.shards):
            model = script["Classifier"]()
            model.load_state_dict(weights)
            loader = DataLoader(Subset(digits.train_set, shard.tolist()), 64, shuffle=True, drop_last=True)
            seed = Rand(0).fold("forward", "batch", number, client).seed >> 31
            fit_plainly(lightning, model, seed, loader, max_epochs=2)
            for name, value in model.state_dict().items():
                total[name] += value.double() * len(shard) / 1400
        weights = total
    found = load_file(tmp_path / "real" / "parameters.safetensors")
    for name, value in weights.items():
        if "num_batches" not in name:  # which the module rounds
            torch.testing.assert_close(found[name].double(), value, rtol=0, atol=1e-4)


def define(lightning, configure, manual=False):
    class Net(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.first, self.second, self.automatic_optimization = nn.Linear(3, 4), nn.Linear(4, 1), not manual

        def compute_loss(self, batch):  # there is no `forward`
            return nn.functional.mse_loss(self.second(self.first(batch[0]).tanh()), batch[1])

        def training_step(self, batch, index):
            loss = self.compute_loss(batch)
            if not manual:
                return {"loss": loss}
            self.manual_backward(loss)
            for optimizer in self.optimizers():
                optimizer.step()
                optimizer.zero_grad()
            self.log("train_loss", loss)
            return None

        def validation_step(self, batch, index):
            self.log("val/loss", self.compute_loss(batch))

        configure_optimizers = configure

    return Net


def alone(self):
    return torch.optim.Adam(self.parameters(), 0.05)


def lists(self):
    return [optimizer := alone(self)], [torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 3], 0.5)]


def plateau(self):
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer := alone(self), "max", patience=0)
    return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "val/loss"}}


def two(self):
    return torch.optim.SGD(self.first.parameters(), 0.1), torch.optim.Adam(self.second.parameters(), 0.01)


def prepare(*given, **options):
    training = Training(lightning_task(*given, **options), iid, 1, Rand(0))
    return training, copy.deepcopy(training.gradient.objective.model)


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.slow
@pytest.mark.parametrize("configure", [alone, lists, plateau, two])
def test_a_round_is_lightnings_own_fit(lightning, configure, tmp_path, capfd, monkeypatch):
    loaders = DataLoader(DATA, 8, shuffle=True), DataLoader(DATA, 12)
    training, plain = prepare(define(lightning, configure, configure is two), *loaders, max_epochs=3)
    monkeypatch.setenv("PL_GLOBAL_SEED", "1")  # as after `seed_everything`
    trained, loss, state = training.own_code.fit(training.initial(), torch.arange(24), {}, 0, 0, 7)
    measured = training.evaluate(trained)
    assert (capfd.readouterr(), list(tmp_path.iterdir()), state) == (("", ""), [], {})
    assert os.environ.pop("PL_GLOBAL_SEED") == "1"
    fit_plainly(lightning, plain, 7, *loaders[: 1 + (configure is plateau)], max_epochs=3)
    assert torch.equal(trained, flat(plain))
    assert loss > 0
    assert measured == pytest.approx({"test_loss": plain.compute_loss(DATA.tensors).item()})


def test_kept_optimizers_and_schedulers_continue_as_in_one_fit(lightning):
    training, plain = prepare(define(lightning, lists), DataLoader(DATA, 8), keep_optimizer=True, max_epochs=2)
    parameters, state = training.initial(), {}
    for number in range(2):
        parameters, _, state = training.own_code.fit(parameters, torch.arange(24), state, 0, number, 7)
    fit_plainly(lightning, plain, 7, DataLoader(DATA, 8), max_epochs=4)
    assert torch.equal(parameters, flat(plain))


def test_the_hooks_of_a_datamodule_run_and_the_loss_is_not_divided_by_accumulation(lightning):
    class Shifted(lightning.LightningDataModule):
        def train_dataloader(self):
            return DataLoader(DATA, 12)

        def on_after_batch_transfer(self, batch, index):
            return batch[0], batch[1] + 5

    training, plain = prepare(define(lightning, alone), Shifted(), accumulate_grad_batches=2)
    _, loss, _ = training.own_code.fit(training.initial(), torch.arange(24), {}, 0, 0, 7)
    assert loss == pytest.approx(plain.compute_loss((X, DATA.tensors[1] + 5)).item())


def test_a_module_may_have_its_own_loader_and_ctrl_c_stays_an_interrupt(lightning):
    class Interrupted(define(lightning, alone)):
        def train_dataloader(self):
            return DataLoader(DATA, 12)

        def on_train_epoch_end(self):
            raise KeyboardInterrupt

    training, handler = prepare(Interrupted)[0], signal.getsignal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        training.own_code.fit(training.initial(), torch.arange(24), {}, 0, 0, 7)
    assert signal.getsignal(signal.SIGINT) is handler


@pytest.mark.parametrize("hook", ["setup", "configure_model"])
@pytest.mark.parametrize("has_layers", [True, False])
def test_layers_that_a_hook_creates_get_the_weights_of_the_round(lightning, hook, has_layers):
    ordinary = define(lightning, alone)

    class Late(ordinary):
        def __init__(self):
            (ordinary if has_layers else lightning.LightningModule).__init__(self)

    def create_layers(self, stage=None):
        self.first, self.second = nn.Linear(3, 4), nn.Linear(4, 1)

    setattr(Late, hook, create_layers)
    training, _ = prepare(Late, DataLoader(DATA, 8), DataLoader(DATA, 24))
    nn.utils.vector_to_parameters(training.initial().clone(), (plain := ordinary()).parameters())
    trained, _, _ = training.own_code.fit(training.initial(), torch.arange(24), {}, 0, 0, 7)
    fit_plainly(lightning, plain, 7, DataLoader(DATA, 8), max_epochs=1)
    assert torch.equal(trained, flat(plain))
    assert training.evaluate(trained) == pytest.approx({"test_loss": plain.compute_loss(DATA.tensors).item()})


def test_a_kept_schedule_that_ends_with_the_first_round_is_refused(lightning):
    def run_round(schedule):
        def configure(self):
            scheduler = schedule(optimizer := alone(self), self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        training, _ = prepare(define(lightning, configure), DataLoader(DATA, 4), keep_optimizer=True)
        training.own_code.fit(training.initial(), torch.arange(24), {}, 0, 0, 7)

    schedulers = torch.optim.lr_scheduler
    run_round(lambda optimizer, steps: schedulers.OneCycleLR(optimizer, 0.1, 5 * steps))
    with pytest.raises(QuorateError, match="no steps left"):
        run_round(lambda optimizer, steps: schedulers.OneCycleLR(optimizer, 0.1, steps))
    with pytest.raises(QuorateError, match="learning rate is 0"):
        run_round(lambda optimizer, steps: schedulers.LambdaLR(optimizer, lambda step: max(0, 1 - step / steps)))


def test_a_checkpoint_callback_turns_checkpoints_on(lightning, tmp_path):
    callbacks = [lightning.pytorch.callbacks.ModelCheckpoint(tmp_path / "saved")]
    training, _ = prepare(define(lightning, alone), DataLoader(DATA, 8), callbacks=callbacks)
    training.own_code.fit(training.initial(), torch.arange(24), {}, 0, 0, 7)
    assert list(tmp_path.glob("saved/*.ckpt"))


def test_several_devices_and_missing_data_are_refused(lightning):
    with pytest.raises(QuorateError, match="one process"):
        lightning_task(define(lightning, alone), DataLoader(DATA), devices=2)
    with pytest.raises(QuorateError, match="has no `train_dataloader`"):
        lightning_task(define(lightning, alone))
