"""Models, data and losses that are on the emulated GPU already when a run gets them."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import quorate
from quorate.core.errors import QuorateError
from tests import emulated_gpu
from tests.tiny import training

pytestmark = pytest.mark.integration

X = torch.arange(64.0).reshape(16, 4).sin()
Y = (X[:, 0] > 0).long()
WEIGHT = torch.tensor([1.0, 3.0])
STEP = {"simulate": 2, "steps": 1, "batch": "full", "optimizer": {"name": "sgd", "lr": 0.1}, "diagnosis": {"trials": 0}}
FORMS = {
    "pair": lambda x, y: (x, y),
    "data": lambda x, y: quorate.Data(x, y, key=y),
    "loader": lambda x, y: DataLoader(TensorDataset(x, y)),
    "samples": lambda x, y: list(zip(x, y, strict=True)),
}


@pytest.fixture(autouse=True)
def gpu(monkeypatch):
    emulated_gpu.install(monkeypatch)
    torch.manual_seed(0)


def assert_plain_step(run, model, loss, optimizer=torch.optim.SGD):
    assert model.weight.is_cuda
    loss(model(X.to("cuda")), Y.to("cuda")).backward()
    optimizer(model.parameters(), lr=0.1).step()
    torch.testing.assert_close(run.model.weight.detach(), model.weight.detach().cpu())
    assert run.loss == pytest.approx(loss(model(X.to("cuda")), Y.to("cuda")).item())


@pytest.mark.slow
@pytest.mark.parametrize(("form", "device"), list(zip(FORMS, ["cuda", "cpu", "cpu", "cuda"], strict=True)))
def test_module_and_data_on_a_gpu_train_with_a_guessed_loss(form, device, tmp_path):
    model = nn.Linear(4, 2).to("cuda")
    data = FORMS[form](X.to("cuda"), Y.to("cuda"))
    run = quorate.run(model, data, test_data=data, device=device, out=tmp_path / "run", **STEP)
    assert_plain_step(run, model, functional.cross_entropy)


@pytest.mark.parametrize("make_loss", [nn.CrossEntropyLoss, partial(partial, functional.cross_entropy)])
def test_task_with_a_factory_and_class_weights_on_a_gpu_trains(make_loss, tmp_path):
    model = nn.Linear(4, 2).to("cuda")
    loss = make_loss(weight=WEIGHT.to("cuda"))
    data = (X.to("cuda"), Y.to("cuda"))
    run = quorate.run(quorate.Task(lambda: model, loss, data, data), device="cuda", out=tmp_path / "run", **STEP)
    assert_plain_step(run, model, loss)


def test_own_optimizer_with_an_initial_state_steps_on_the_gpu(tmp_path):
    model = nn.Linear(4, 2).to("cuda")
    settings = STEP | {"optimizer": lambda params: torch.optim.Adagrad(params, lr=0.1)}
    run = quorate.run(model, (X, Y), test_data=(X, Y), device="cuda", out=tmp_path / "run", **settings)
    assert_plain_step(run, model, functional.cross_entropy, torch.optim.Adagrad)


def test_pipeline_moves_class_weights_to_the_gpu(tmp_path):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    loss = nn.CrossEntropyLoss(WEIGHT)
    program = {"name": "pipeline", "steps": 1, "batch": 16, "micro_batches": 2}
    task = quorate.Task(model, loss, (X, Y), (X, Y))
    run = quorate.run(task, simulate=2, program=program, device="cuda", out=tmp_path / "run")
    assert run.metrics[-1]["train_loss"] == pytest.approx(loss(model(X), Y).item())


def test_weights_that_are_drawn_on_the_gpu_follow_the_seed():
    def build():
        model = nn.Linear(4, 2, bias=False).to("cuda")
        model.weight.detach().normal_()
        return model

    task = quorate.Task(build, functional.cross_entropy, (X, Y), (X, Y))
    first, again, other = (training(task, seed=seed).initial() for seed in (0, 0, 1))
    assert torch.equal(first, again)
    assert not torch.equal(first, other)


def test_forward_that_names_the_gpu_trains_there_and_is_refused_on_the_cpu(tmp_path):
    class Fixed(nn.Sequential):
        def forward(self, x):
            return super().forward(x.to("cuda"))

    model = Fixed(nn.BatchNorm1d(4), nn.Linear(4, 2)).to("cuda")
    run = quorate.run(model, (X, Y), test_data=(X, Y), device="cuda", out=tmp_path / "gpu", **STEP)
    torch.testing.assert_close(run.model[0].running_mean, 0.1 * X.mean(dim=0))
    with pytest.raises(QuorateError, match="name no device"):
        quorate.run(model, (X, Y), out=tmp_path / "cpu", **STEP)
