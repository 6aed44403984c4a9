"""Lightning and Trainer as workers of a federation."""

from __future__ import annotations

import time
from statistics import fmean

import lightning
import pytest
import torch
from torch.utils.data import DataLoader, SequentialSampler
from transformers import Trainer, TrainingArguments

import quorate
from quorate.core.jsonl import read_lines
from quorate.integrations.lightning import QuorateStrategy
from quorate.integrations.transformers import distribute
from tests import emulated_gpu
from tests.commands import until
from tests.integrations.launch import run_cases
from tests.loops.federation.machines import (
    Federation,
    compute_loss,
    create,
    make_batch,
    require_same,
    take_step,
    train_by_hand,
)


class Module(lightning.LightningModule):
    """Steps slowly until the file `stop` exists."""

    def __init__(self, count, stop):
        super().__init__()
        self.network, self.adam = create()
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.adam, lambda step: 1 - step / count)
        self.stop = stop
        self.batches = []

    def forward(self, x):
        self.batches.append(x.sum().item())
        time.sleep(0.05 if self.stop and not self.stop.exists() else 0)
        return {"loss": compute_loss(self.network, x)}

    def training_step(self, x, _):
        return self(x)

    def configure_optimizers(self):
        return [self.adam], [{"scheduler": self.schedule, "interval": "step"}]


def fit_lightning(module, data, shuffle, program="diloco", **settings):
    strategy = QuorateStrategy(program, **settings)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(max_epochs=1, devices=1, strategy=strategy, use_distributed_sampler=shuffle, **quiet)
    trainer.fit(module, DataLoader(data, 16, shuffle=shuffle))


def fit_trainer(module, data, shuffle, program="diloco", **settings):
    quiet = {"use_cpu": not torch.cuda.is_available(), "report_to": [], "disable_tqdm": True}
    arguments = TrainingArguments("out", num_train_epochs=1, per_device_train_batch_size=16, max_grad_norm=0, **quiet)
    rows = [{"x": each} for each in data]
    trainer = Trainer(module, arguments, train_dataset=rows, optimizers=(module.adam, module.schedule))
    if not shuffle:
        trainer._get_train_sampler = lambda *_: SequentialSampler(rows)
    distribute(trainer, program, **settings)
    trainer.train()


def train(number, fit, count, stop=None, **settings):
    module = Module(count, stop)
    data = torch.cat([make_batch(0 if stop else number, step) for step in range(count)])
    fit(module, data, stop is not None, **settings)
    return module.network.state_dict(), module.batches, module.schedule.last_epoch


def case_both_equal_diloco_by_hand(folder):
    def step_of(model, optimizer, worker, step):
        optimizer.param_groups[0]["lr"] = 0.01 * (1 - step / 10)
        take_step(model, optimizer, make_batch(worker, step))

    with Federation(folder) as net:
        settings = {"count": 10, "period": 4, "overlap": 0, "codec": "identity", "workers": 2}
        workers = [net.join(train, at, fit=fit, **settings) for at, fit in enumerate((fit_lightning, fit_trainer))]
        require_same([each.result()[0] for each in workers], train_by_hand(2, 10, 4, step_of=step_of))
        net.server.wait()
        for worker in range(2):
            model, optimizer = create()
            losses = []
            for step in range(4):
                losses.append(compute_loss(model, make_batch(worker, step)).item())
                step_of(model, optimizer, worker, step)
            # Lightning learns the loss of a step after its round has begun.
            expected = fmean(losses[: 3 + worker])
            assert net.rounds()[0][f"worker/w{worker}/loss"] == pytest.approx(expected, rel=1e-5)


def case_each_validation_of_lightning_arrives_once(folder):
    class Validating(Module):
        def val_dataloader(self):
            return DataLoader(make_batch(0, 0), 16)

        def validation_step(self, x, _):
            self.log("Acc@1", float(self.global_step))

    def fit(number, **settings):
        strategy = QuorateStrategy("local_sgd", period=2, **settings)
        trainer = lightning.Trainer(max_epochs=2, devices=1, strategy=strategy, logger=False)
        trainer.fit(Validating(12, None), DataLoader(torch.cat([make_batch(number, step) for step in range(6)]), 16))

    with Federation(folder) as net:
        net.join(fit, 0).result()
        net.server.wait()
        assert [each["Acc@1"] for each in read_lines(net.run / "metrics.jsonl") if "Acc@1" in each] == [6, 12]


def case_both_do_so_under_masks(folder):
    def step_of(model, optimizer, worker, step):
        optimizer.param_groups[0]["lr"] = 0.01 * (1 - step / 10)
        take_step(model, optimizer, make_batch(worker, step))

    fits = (fit_lightning, fit_trainer, fit_trainer)
    for settings in ({"period": 4, "overlap": 0, "codec": "identity"}, {"program": "auto"}):
        with Federation(folder / str(len(settings))) as net:
            workers = [
                net.join(train, at, fit=fit, count=10, secure_aggregation=True, **settings)
                for at, fit in enumerate(fits)
            ]
            expected = train_by_hand(3, 10, 4, step_of=step_of) if "period" in settings else None
            require_same([each.result()[0] for each in workers], expected, 1e-4)
            net.server.wait()
            assert {name for each in net.rounds() for name in each if name.endswith("loss")} == {"loss"}


def case_both_stream_on_gpus_as_a_plain_loop_does_on_cpus(folder):
    def train_on_gpu(number, fit, **settings):
        patch = pytest.MonkeyPatch()
        emulated_gpu.install(patch)
        emulated_gpu.use_triton(patch)
        module = Module(6, None).float()
        with emulated_gpu.record_work() as work:
            fit(module, torch.cat([make_batch(number, step) for step in range(6)]).float(), False, **settings)
        assert any(each.startswith("_merge") for each in work.launches)
        return module.network.cpu().state_dict()

    def train_plainly(number, **settings):
        model, optimizer = create(torch.float32)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 6)
        with quorate.distributed(model, optimizer, **settings):
            for step in range(6):
                take_step(model, optimizer, make_batch(number, step))
                schedule.step()
        return model.state_dict()

    settings = {"program": "streaming_sgd", "fragments": 2, "overlap": 1, "workers": 2, "steps": 6}
    with Federation(folder / "gpus") as net, Federation(folder / "cpus") as other:
        workers = [
            net.join(train_on_gpu, at, fit=fit, **settings) for at, fit in enumerate((fit_lightning, fit_trainer))
        ]
        plain = [other.join(train_plainly, at, **settings) for at in range(2)]
        require_same([each.result() for each in workers], plain[0].result(), 1e-6)


def case_a_newcomer_draws_other_data_and_ends_with_the_run(folder):
    for fit in (fit_lightning, fit_trainer):
        with Federation(folder / fit.__name__) as net:
            settings = {"fit": fit, "count": 300, "program": "auto", "stop": net.folder / "stop"}
            workers = [net.join(train, 0, **settings)]
            # `auto` chooses the length of a round from measured times, so a number of rounds implies no step.
            until(lambda: any(each["step"] >= 30 for each in net.rounds()), 60)
            workers.append(net.join(train, 1, **settings))
            net.await_rounds(1, "w1")
            settings["stop"].touch()
            states, batches, positions = zip(*(each.result() for each in workers), strict=True)
            require_same(states)
            assert len(batches[1]) <= 300 - 30 + 2
            assert not set(batches[0]) & set(batches[1])
            assert max(positions) == pytest.approx(300, abs=10)
            assert "QuorateWarning" not in workers[1].log


if __name__ == "__main__":
    run_cases(globals())
