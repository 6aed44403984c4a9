"""Lightning and Trainer with `split_work=True` on two processes, against plain runs in one process."""

from __future__ import annotations

import tempfile
from functools import partial

import pytest
import torch
import torch.distributed as dist
from accelerate.state import AcceleratorState
from torch.utils.data import DataLoader, DistributedSampler
from transformers import TrainerCallback

from quorate.core.errors import QuorateError
from tests.integrations.launch import gather, is_same_on_both, run_cases
from tests.integrations.split_scripts import ROWS, Stream, fit_lightning, fit_trainer

SYNCHRONOUS = {"program": "synchronous_sgd"}
SCRIPTS = {
    "lightning": partial(fit_lightning, accumulate_grad_batches=2, val_check_interval=25, averages=True),
    "limit": partial(fit_lightning, loader=DataLoader(ROWS), limit_train_batches=30, max_epochs=2, max_steps=-1),
    "stream": partial(fit_lightning, loader=DataLoader(Stream()), accumulate_grad_batches=2),
    "combined": partial(fit_lightning, loader={"first": DataLoader(ROWS), "second": DataLoader(ROWS[:9])}),
    "manual": partial(fit_lightning, manual=True, val_check_interval=22, check_val_every_n_epoch=None),
    "trainer": partial(fit_trainer, gradient_accumulation_steps=2, max_steps=-1, num_train_epochs=2.5),
    "trainer_stream": partial(fit_trainer, data=Stream()),
}
PLAIN = {}


def compare(name, folder, settings=SYNCHRONOUS):
    module = SCRIPTS[name](folder / name, settings)
    assert module.events == PLAIN[name].events, (name, module.events, PLAIN[name].events)
    assert len(module.samples) < 0.85 * len(PLAIN[name].samples), (name, len(module.samples))
    samples = gather(torch.tensor(module.samples))
    assert set(samples.flatten().tolist()) == set(PLAIN[name].samples)
    assert len(samples[:, :15].unique()) == 30
    assert is_same_on_both(module)
    return module


def compare_resumed(name, folder, checkpoint):
    whole = compare(name, folder)
    dist.barrier()
    resumed = SCRIPTS[name](folder / "resumed", SYNCHRONOUS, checkpoint=str(folder / name / checkpoint))
    expected = [each for each in PLAIN[name].events if each[0] > 17]
    assert [each for each in resumed.events if each[0] > 17] == expected, (resumed.events, expected)
    windows = [whole.samples[taken : taken + 8] for taken in range(len(whole.samples))]
    assert windows.index(resumed.samples[:8]) >= 17


def case_trainer_accumulates_and_resumes(folder):
    compare_resumed("trainer", folder, "checkpoint-17")


def case_trainer_follows_an_iterable_data_set_with_auto(folder):
    compare("trainer_stream", folder, {"program": "auto"})


def case_lightning_accumulates_averages_and_resumes(folder):
    compare_resumed("lightning", folder, "step=17.ckpt")


def case_lightning_follows_other_loaders_and_manual_optimization(folder):
    for name in ("limit", "stream", "combined", "manual"):
        compare(name, folder)


def case_a_split_loader_is_used_as_it_is(folder):
    sampler = DistributedSampler(ROWS, shuffle=False)
    module = fit_lightning(folder, SYNCHRONOUS, DataLoader(ROWS, sampler=sampler), max_epochs=1)
    assert module.samples == list(sampler)


def case_a_callback_sees_every_step_and_what_cannot_follow_the_clock_is_refused(folder):
    steps = []

    class Sample(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            steps.append(state.global_step)

    module = fit_trainer(folder, SYNCHRONOUS, callbacks=[Sample], max_steps=30, logging_steps=1)
    assert steps == list(range(1, 31))
    assert len(module.samples) < 26
    with pytest.raises(QuorateError, match="batch_rebalance"):
        fit_trainer(folder, SYNCHRONOUS, train_sampling_strategy="batch_rebalance")
    with pytest.raises(QuorateError, match="keeps its own position"):
        fit_lightning(folder, SYNCHRONOUS, iter(DataLoader(ROWS)))


if __name__ == "__main__":
    for script, fit in SCRIPTS.items():
        with tempfile.TemporaryDirectory() as temporary:
            PLAIN[script] = fit(temporary)
    AcceleratorState._reset_state(reset_partial_state=True)
    run_cases(globals())
