"""The cases of `test_lightning.py`, which run on two processes."""

from __future__ import annotations

import copy
import functools
import gc
import os
import pickle
import warnings

import lightning
import pytest
import sklearn.datasets  # noqa: F401  (imported once, before the ranks are forked)
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import (
    BaseFinetuning,
    EarlyStopping,
    EMAWeightAveraging,
    LambdaCallback,
    ModelCheckpoint,
    StochasticWeightAveraging,
)
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.tuner import Tuner
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from quorate.core.errors import QuorateError, QuorateWarning
from quorate.integrations.lightning import QuorateStrategy
from quorate.loops.group.training_loop import DistributedLoop
from tests.commands import until
from tests.integrations.launch import assert_close, flatten, gather, is_same_on_both, load_example, run_cases
from tests.loops.rewinding import rewinding

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X.sum(1, keepdim=True).sin())  # 5 batches of 4 for each rank


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.head, self.lr = nn.Linear(4, 8), nn.Linear(8, 1), 0.05

    def forward(self, batch):
        return self.head(self.body(batch[0]).tanh())

    def training_step(self, batch, batch_idx):
        return nn.functional.mse_loss(self(batch), batch[1])

    def validation_step(self, batch):
        self.log("loss", nn.functional.mse_loss(self(batch), batch[1]), sync_dist=True)

    test_step = validation_step

    def configure_optimizers(self):
        return torch.optim.AdamW([each for each in self.parameters() if each.requires_grad], lr=self.lr)


class Alternating(Regression):
    """Two optimizers that step after their own backward passes, one half as often, as those of a GAN."""

    def __init__(self, toggles=True):
        super().__init__()
        self.automatic_optimization, self.toggles = False, toggles

    def training_step(self, batch, batch_idx):
        for optimizer in self.optimizers()[: 1 + batch_idx % 2]:
            if self.toggles:
                self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(super().training_step(batch, batch_idx))
            self.clip_gradients(optimizer, 0.3, "norm")
            optimizer.step()
            if self.toggles:
                self.untoggle_optimizer(optimizer)

    def configure_optimizers(self):
        return [torch.optim.AdamW(part.parameters(), lr=self.lr) for part in (self.body, self.head)]


class Unfreezing(BaseFinetuning):
    def freeze_before_training(self, pl_module):
        self.freeze(pl_module.body)

    def finetune_function(self, pl_module, epoch, optimizer):
        if epoch >= 1:  # Lightning restores the optimizer's groups, but freezes the layers again
            self.make_trainable(pl_module.body)
        if epoch == 1:
            self.unfreeze_and_add_param_group(pl_module.body, optimizer)


def make_trainer(strategy, callbacks=(), **settings):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    saves = any(isinstance(each, ModelCheckpoint) for each in callbacks)
    defaults = {"accelerator": "cpu", "devices": 2, "max_epochs": 3, "enable_checkpointing": saves}
    quiet["num_sanity_val_steps"] = 0  # the example has the sanity check
    return lightning.Trainer(strategy=strategy, callbacks=list(callbacks), **quiet | defaults | settings)


def fit(strategy, model=None, callbacks=(), checkpoint=None, **settings):
    trainer = make_trainer(strategy, callbacks, **settings)
    trainer.fit(model or Regression(), DataLoader(DATA, 4), DataLoader(DATA, 20), ckpt_path=checkpoint)
    return trainer


def diloco():
    return QuorateStrategy("diloco", period=4, timeout=60)


def save_all(folder, **settings):
    return ModelCheckpoint(folder, "{epoch}", save_top_k=-1, **settings)


def case_one_device_trains_as_without_quorate(folder):
    """This case and the next start processes of their own, so they come before the ranks join."""
    with pytest.MonkeyPatch.context() as patch:
        leave_torchrun(patch)
        strategy = pickle.loads(pickle.dumps(QuorateStrategy("local_sgd", period=4)))
        assert_close(*(fit(each, devices=1, use_distributed_sampler=False).model for each in (strategy, "auto")), 1e-6)
        dist.destroy_process_group()
    gc.collect()  # a forked child that collects the store would wait for a server thread that only this process has


def case_forked_processes_return_the_trained_model(folder):
    if os.environ["RANK"] == "1":
        return
    with pytest.MonkeyPatch.context() as patch:
        leave_torchrun(patch)
        trainer = fit(QuorateStrategy("diloco", period=4, start_method="fork"), callbacks=[save_all(folder)])
        assert_close(trainer.model, Regression.load_from_checkpoint(folder / "epoch=2.ckpt"), 1e-6)
        trainer.save_checkpoint(folder / "parent.ckpt")


def leave_torchrun(patch):
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_PORT", "TORCHELASTIC_RUN_ID"):
        patch.delenv(name)


def case_the_example_with_synchronous_sgd_equals_ddp(folder):
    ddp = load_example("lightning_digits", None).train(folder / "ddp")
    assert type(ddp.strategy).__name__ == "DDPStrategy"
    assert_close(load_example("lightning_digits", '"synchronous_sgd"').train(folder / "ours").model, ddp.model, 1e-5)


def case_local_steps_do_not_wait_for_the_other_worker(folder):
    def hold_back(trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (0, 5):
            until(folder.exists, 20)
        if (trainer.global_rank, trainer.global_step) == (1, 7):
            folder.mkdir()

    trainer = make_trainer(diloco(), [LambdaCallback(on_train_batch_end=hold_back)], max_steps=8)
    trainer.fit(Regression(), DataLoader(DATA, 2))
    assert is_same_on_both(trainer.model)


def case_hooks_before_training_see_the_model_of_rank_zero(folder):
    model = Regression()
    model.head.bias.data += int(os.environ["RANK"])
    copies = []
    copying = LambdaCallback(on_fit_start=lambda _, module: copies.append(copy.deepcopy(module.head)))
    fit(diloco(), model, [copying], max_steps=1)
    assert_close(copies[0], Regression().head)


def case_the_example_learns_and_resumes_in_the_middle_of_a_period(folder):
    example = load_example("lightning_digits")
    with rewinding(12):
        whole = example.train(folder / "whole")
    assert whole.callback_metrics["accuracy"] > 0.6
    assert is_same_on_both(whole.model)
    checkpoint = folder / "whole" / "epoch=0.ckpt"
    assert torch.load(checkpoint, weights_only=True)["global_step"] % 8 == 4
    assert_close(example.train(folder / "resumed", checkpoint).model, whole.model)


def case_local_sgd_equals_a_plain_loop_that_averages(folder):
    model = Regression()
    optimizer = model.configure_optimizers()
    mine = TensorDataset(*DATA[dist.get_rank() :: 2])
    for step, batch in enumerate([*DataLoader(mine, 4)] * 3, 1):
        optimizer.zero_grad()
        model.training_step(batch, 0).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()
        if step % 4 == 0 or step == 15:
            nn.utils.vector_to_parameters(gather(flatten(model)).mean(0), model.parameters())
    trainer = make_trainer(QuorateStrategy("local_sgd", period=4), gradient_clip_val=0.3, use_distributed_sampler=False)
    trainer.fit(Regression(), DataLoader(mine, 4))
    assert_close(trainer.model, model, 1e-6)


def case_hooks_and_checkpoints_see_the_average(folder):
    seen = {}

    def record(hook):
        return lambda trainer, model, *_: seen.update({hook: flatten(model)})

    hooks = ("on_validation_start", "on_validation_end", "on_save_checkpoint", "on_train_end")
    recorder = LambdaCallback(**{hook: record(hook) for hook in (*hooks, "on_train_batch_end")})
    fit(diloco(), callbacks=[recorder, save_all(folder)], plugins=[AsyncCheckpointIO()])
    own = gather(seen["on_train_batch_end"])
    assert not torch.equal(*own)
    dist.barrier()
    saved = flatten(Regression.load_from_checkpoint(folder / "epoch=2.ckpt", weights_only=True))
    for each in (saved, *(seen[hook] for hook in hooks)):
        torch.testing.assert_close(each, own.mean(0))


def case_validation_and_checkpoints_between_micro_batches_do_not_change_training(folder):
    plain = fit(diloco(), accumulate_grad_batches=2, limit_val_batches=0)
    callbacks = [save_all(folder, monitor="loss")]
    assert_close(fit(diloco(), None, callbacks, accumulate_grad_batches=2, val_check_interval=1).model, plain.model)


def case_a_moving_average_is_that_of_the_workers_average(folder):
    means, best = [], save_all(folder, monitor="loss")
    recorder = LambdaCallback(on_train_batch_end=lambda _, model, *__: means.append(gather(flatten(model)).mean(0)))
    whole = fit(diloco(), callbacks=[recorder, EMAWeightAveraging(decay=0.5), best], max_epochs=2)
    expected = functools.reduce(lambda average, mean: (average + mean) / 2, means)
    dist.barrier()
    saved = Regression.load_from_checkpoint(folder / "epoch=1.ckpt")
    for each in (saved, whole.model):
        torch.testing.assert_close(flatten(each), expected)
    assert whole.callback_metrics["loss"].item() == pytest.approx(saved.training_step(DATA[:], 0).item(), rel=1e-5)
    with rewinding(5):
        whole = fit(diloco(), None, [EMAWeightAveraging(decay=0.5), save_all(folder / "again")], max_epochs=2)
    resumed = fit(diloco(), None, [EMAWeightAveraging(decay=0.5)], folder / "again" / "epoch=0.ckpt", max_epochs=2)
    assert_close(resumed.model, whole.model)


def case_stochastic_weight_averaging_ends_with_the_mean_of_epochs_and_resumes(folder):
    def run(callbacks, checkpoint=None):
        model = Regression()
        model.body = nn.Sequential(model.body, nn.BatchNorm1d(8))  # adds an epoch without backward passes
        # That epoch ends a period with a step on old gradients, hence the small learning rate.
        callbacks = [StochasticWeightAveraging(1e-9, swa_epoch_start=2, annealing_epochs=1), *callbacks]
        return fit(diloco(), model, callbacks, checkpoint, limit_val_batches=0).model

    means = []
    recorder = LambdaCallback(on_train_epoch_end=lambda _, model: means.append(gather(flatten(model)).mean(0)))
    whole = run([recorder, save_all(folder)])
    torch.testing.assert_close(flatten(whole), (means[0] + means[1]) / 2)
    assert_close(run([], folder / "epoch=1.ckpt"), whole, 1e-6)


def case_a_checkpoint_of_weights_does_not_collect_the_optimizers(folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(DistributedLoop, "checkpoint")
        trainer = fit(diloco(), callbacks=[save_all(folder, save_weights_only=True)], max_epochs=1)
        trainer.save_checkpoint(filepath=folder / "after.ckpt", weights_only=True)
    for name in ("epoch=0.ckpt", "after.ckpt"):
        assert_close(Regression.load_from_checkpoint(folder / name), trainer.model)


def case_a_checkpoint_resumes_with_ddp(folder):
    fit(diloco(), callbacks=[save_all(folder)], max_epochs=1)
    assert fit("ddp", checkpoint=folder / "epoch=0.ckpt").global_step == 15


def case_a_codec_with_error_feedback_resumes(folder):
    def strategy():
        return QuorateStrategy("diloco", period=3, codec=[{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.2}])

    with rewinding(5):
        whole = fit(strategy(), callbacks=[save_all(folder)])
    assert_close(fit(strategy(), checkpoint=folder / "epoch=0.ckpt").model, whole.model)


def case_early_stopping_ends_all_workers_with_the_validated_model(folder):
    trainer = fit(diloco(), callbacks=[EarlyStopping("loss", min_delta=10, patience=1)], max_epochs=9)
    assert trainer.global_step == 10
    assert is_same_on_both(trainer.model)
    loss = trainer.callback_metrics["loss"].item()
    assert trainer.validate(trainer.model, DataLoader(DATA, 4), verbose=False)[0]["loss"] == pytest.approx(loss)


def case_test_and_predict_work_without_training(folder):
    model, trainer = Regression(), make_trainer(diloco())
    expected = model.training_step(DATA[:], 0).item()
    assert trainer.test(model, DataLoader(DATA, 4), verbose=False)[0]["loss"] == pytest.approx(expected)
    predictions = torch.cat(trainer.predict(model, DataLoader(DATA, 4)))
    torch.testing.assert_close(predictions, model(DATA[dist.get_rank() :: 2]))


def case_a_checkpoint_after_fit_resumes_as_one_within_it(folder):
    trainer = fit(diloco(), max_epochs=4)  # ends with a period
    trainer.save_checkpoint(folder / "after.ckpt")
    with rewinding(20):
        whole = fit(diloco(), callbacks=[save_all(folder)], max_epochs=6)
    assert_close(fit(diloco(), None, (), folder / "after.ckpt", max_epochs=6).model, whole.model)


def case_a_second_fit_equals_that_of_ddp(folder):
    trainers = [fit(strategy) for strategy in ("ddp", QuorateStrategy())]
    for trainer in trainers:
        trainer.fit_loop.max_epochs = 5
        trainer.fit(trainer.model, DataLoader(DATA, 4), DataLoader(DATA, 4))
        assert trainer.global_step == 25
    assert_close(trainers[0].model, trainers[1].model, 1e-6)


def case_two_optimizers_equal_ddp(folder):
    for toggles in (True, False):
        ddp = fit("ddp_find_unused_parameters_true", Alternating(toggles))
        assert_close(fit(QuorateStrategy(), Alternating(toggles)).model, ddp.model, 1e-6)


def case_two_optimizers_resume(folder):
    with rewinding(5):
        whole = fit(diloco(), Alternating(), [save_all(folder)])
    assert is_same_on_both(whole.model)
    assert_close(fit(diloco(), Alternating(), checkpoint=folder / "epoch=0.ckpt").model, whole.model)


def case_precision_plugins_equal_ddp(folder):
    def scaled():
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**18)  # the first steps overflow
        return {"plugins": [lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", scaler)]}

    for make in (scaled, lambda: {"precision": "bf16-true"}):
        ours, ddp = (fit(each, gradient_clip_val=0.3, max_epochs=2, **make()) for each in (QuorateStrategy(), "ddp"))
        assert ours.model.head.weight.dtype == ddp.model.head.weight.dtype
        assert_close(ours.model, ddp.model, 1e-6)
        assert is_same_on_both(fit(diloco(), max_epochs=2, **make()).model)


def case_returning_none_is_refused_as_with_ddp(folder):
    model = Regression()
    model.training_step = lambda batch: None
    with pytest.raises(RuntimeError, match="returning None"):
        fit(diloco(), model)


def case_parameters_that_a_callback_adds_are_exchanged(folder):
    warnings.filterwarnings("ignore", "more parameters are trained from step 6 on")
    with rewinding(10):
        whole = fit(diloco(), callbacks=[Unfreezing(), save_all(folder)])
    before, after = (fit(diloco(), None, [Unfreezing()], folder / f"epoch={epoch}.ckpt") for epoch in (0, 1))
    for each in (whole, before):
        assert is_same_on_both(each.model)
        assert not torch.equal(each.model.body.weight, Regression().body.weight)
    assert_close(after.model, whole.model)


def case_the_learning_rate_finder_restores_the_model(folder):
    model, trainer = Regression(), make_trainer(diloco(), default_root_dir=folder)
    Tuner(trainer).lr_find(model, DataLoader(DATA, 4), num_training=6, update_attr=False)
    assert_close(model, Regression())
    trainer.fit(model, DataLoader(DATA, 4))
    assert is_same_on_both(model)


def case_an_exception_ends_the_program_and_may_save_the_common_model(folder):
    common = Regression()

    def fail(trainer, module, *_):
        if trainer.global_step == 4:  # the end of a period
            common.load_state_dict(module.state_dict())
        if trainer.global_step == 6:
            raise ZeroDivisionError

    model, callbacks = Regression(), [LambdaCallback(on_train_batch_end=fail), save_all(folder, save_on_exception=True)]
    with pytest.raises(ZeroDivisionError):
        fit(diloco(), model, callbacks)
    assert is_same_on_both(common)
    torch.testing.assert_close(torch.load(folder / "epoch=1.ckpt")["state_dict"], common.state_dict(), rtol=0, atol=0)
    with pytest.warns(QuorateWarning, match="rank 0 only"):
        model.trainer.save_checkpoint(folder / "late.ckpt")
    assert fit(diloco(), checkpoint=folder / "epoch=1.ckpt").current_epoch == 3
    assert is_same_on_both(fit(diloco(), copy.deepcopy(model)).model)


def case_auto_trains_validates_and_saves(folder):
    trainer = fit(QuorateStrategy("auto"), callbacks=[save_all(folder)])
    assert is_same_on_both(trainer.model)
    assert fit(QuorateStrategy("auto"), checkpoint=folder / "epoch=1.ckpt").global_step == 15


def case_a_wrong_setting_is_refused(folder):
    with pytest.raises(QuorateError, match="period"):
        QuorateStrategy("local_sgd", perod=4)


def case_a_callback_without_its_private_copy_is_refused(folder):
    callback = StochasticWeightAveraging(0.1)
    callback.setup = lambda *_, **__: None
    del callback._average_model
    with pytest.raises(QuorateError, match="_average_model`, which lightning"):
        fit(diloco(), callbacks=[callback])


def case_the_last_checkpoint_of_a_compressed_stream_has_the_final_model(folder):
    strategy = QuorateStrategy("streaming_sgd", fragments=2, overlap=1, codec="int2", timeout=60)
    trainer = fit(strategy, callbacks=[save_all(folder)])
    assert is_same_on_both(trainer.model)
    assert_close(trainer.model, Regression.load_from_checkpoint(folder / "epoch=2.ckpt"))


def case_a_validation_of_a_stream_has_the_common_model_and_sends_no_weights(folder):
    sent, seen = [], []

    def note(trainer, model, *_):
        trace = trainer.strategy.loop._node.trace
        sent.append(int(trace.sent_bytes[dist.get_rank()]))
        seen.append(gather(flatten(model)))

    model = Regression()
    model.unused = nn.Parameter(torch.full((50_000,), 1.0))
    model.register_forward_hook(lambda module, _, output: output * module.unused.mean())
    strategy = QuorateStrategy("streaming_sgd", fragments=2, overlap=1, codec="int2", timeout=60)
    callbacks = [LambdaCallback(on_train_batch_end=note, on_validation_end=note), save_all(folder)]
    fit(strategy, model, callbacks, max_epochs=2)
    assert not torch.equal(*seen[4])
    assert torch.equal(*seen[5])
    assert sent[6] - sent[4] < 50_000 / 2  # with the next step's round


if __name__ == "__main__":
    run_cases(globals())
