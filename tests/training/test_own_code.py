"""What the user's training function may do to its model, its data, its state and the process."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import ChainDataset, DataLoader, SubsetRandomSampler, TensorDataset, WeightedRandomSampler

from quorate import own_training, simulate
from quorate.core.errors import QuorateError
from quorate.core.jsonl import read_lines
from quorate.core.prng import Rand
from quorate.core.settings import BufferSettings, EarlyStoppingSettings
from quorate.core.trees import flatten, nest
from quorate.runs.federation.exit_gate import OPEN_GATE
from quorate.tasks.partitions.iid import iid
from quorate.training.own_state import pack_state, unpack_state
from quorate.training.training import Training

X, Y = torch.arange(20.0).reshape(10, 2), torch.arange(10)


class Adapted(nn.Module):
    """A float32 adapter on a frozen bfloat16 base, without `forward`."""

    def __init__(self):
        super().__init__()
        self.base, self.adapter = nn.Linear(2, 2).bfloat16().requires_grad_(False), nn.Linear(2, 1, bias=False)
        self.norm = nn.BatchNorm1d(2, affine=False)
        self.register_buffer("mask", torch.tensor([-torch.inf, torch.nan]))


def run_round(change, data=(X, Y), returned=1.0, **options):
    def fit(model, data):
        with torch.no_grad():
            model.adapter.weight += 1
            change(model, data)
        return returned

    training = Training(own_training(Adapted, fit, data, **options), iid, 1, Rand(0))
    parameters, loss, _ = training.own_code.fit(training.initial(), torch.tensor([1, 3, 5]), {}, 0, 0, 7)
    return training.layout.views(parameters - training.initial()), loss


def test_adapters_and_running_statistics_are_sent_and_the_base_is_not():
    changes, _ = run_round(lambda model, data: model.norm(data[0]))
    assert [name.split(".")[-1] for name in changes] == ["weight", "running_mean", "running_var", "num_batches_tracked"]
    torch.testing.assert_close(changes["model.norm.running_mean"], 0.1 * X[[1, 3, 5]].mean(dim=0))


def test_the_server_is_not_told_the_text_of_an_exception():
    with pytest.raises(QuorateError, match="Jane Smith") as caught:
        run_round(lambda model, data: float("Jane Smith"))
    sent = OPEN_GATE.release_error(caught.value)
    assert sent == "the training function failed in round 1: ValueError; the client's log has the details"


def test_frozen_buffers_stay():
    def fit(model, data):
        model.norm(data[0])
        model.adapter.weight.data += 1
        return 1.0

    task = replace(own_training(Adapted, fit, (X, Y)), buffers=BufferSettings(name="frozen"))
    training = Training(task, iid, 1, Rand(0))
    assert torch.equal(training.own_code.fit(training.initial(), Y, {}, 0, 0, 7)[0][2:], training.initial()[2:])


@pytest.mark.parametrize(
    "change",
    [
        lambda model, data: model.double(),
        lambda model, data: setattr(model.adapter, "weight", nn.Parameter(model.adapter.weight.clone())),
    ],
)
def test_converted_and_replaced_parameters_are_read_by_name(change):
    torch.testing.assert_close(run_round(change)[0]["model.adapter.weight"], torch.ones(1, 2))


def test_a_frozen_parameter_is_averaged_if_it_is_named():
    changes, _ = run_round(lambda model, data: model.base.bias.data.add_(1), averaged=["base.bias"])
    torch.testing.assert_close(changes["model.base.bias"], torch.ones(2), rtol=0, atol=0.01)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda model, data: 1 / 0, r"failed in round 1: ZeroDivisionError.*test_own_code.py"),
        (lambda model, data: model.adapter.weight.fill_(torch.nan), "`adapter.weight` that are not finite"),
        (lambda model, data: model.base.bias.data.add_(1), "changed `base.bias`"),
        (lambda model, data: model.mask.zero_(), "changed `mask`"),
        (lambda model, data: model.add_module("head", nn.Linear(1, 1)), "added `head.bias`"),
        (lambda model, data: model.register_buffer("scale", torch.ones(1)), "added `scale`"),
        (lambda model, data: delattr(model, "adapter"), "removed `adapter.weight`"),
        (lambda model, data: setattr(model, "adapter", nn.Linear(3, 1, bias=False)), "shape of `adapter.weight`"),
    ],
)
def test_a_model_that_cannot_be_sent_is_an_error(change, says):
    with pytest.raises(QuorateError, match=says):
        run_round(change)


def test_the_function_returns_a_loss_a_dict_or_nothing():
    for returned in (2, np.float32(2), torch.tensor([2.0], requires_grad=True), {"loss": 2.0, "name": "a"}):
        assert run_round(lambda *_: None, returned=returned)[1] == 2
    assert run_round(lambda *_: None, returned=None)[1] == 0
    for returned, says in (([1.0], "one number"), (float("nan"), "not finite"), (nn.ReLU(), "another model")):
        with pytest.raises(QuorateError, match=says):
            run_round(lambda *_: None, returned=returned)


def test_calls_are_seeded_and_leave_neither_the_process_nor_the_model_changed():
    drawn = []

    def fit(model, data, seed):
        drawn.append((torch.rand(()).item(), np.random.rand(), random.random(), seed, hasattr(model, "seen")))
        model.seen = True
        torch.set_default_dtype(torch.float64)
        return 1.0

    training = Training(own_training(Adapted(), fit, (X, Y)), iid, 1, Rand(0))
    before = torch.get_rng_state().tolist(), np.random.get_state()[1].tolist(), random.getstate()
    _ = [training.own_code.fit(training.initial(), Y, {}, 0, 1, 7) for _ in range(2)]
    first = torch.rand((), generator=torch.Generator().manual_seed(7)).item()
    assert drawn == [(first, np.random.RandomState(7).rand(), random.Random(7).random(), 7, False)] * 2
    assert before == (torch.get_rng_state().tolist(), np.random.get_state()[1].tolist(), random.getstate())
    assert torch.get_default_dtype() == torch.float32


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (DataLoader(TensorDataset(Y), 2, drop_last=True), [[[1, 3]]]),
        (DataLoader([{"id": each} for each in range(10)], 2), [{"id": [1, 3]}, {"id": [5]}]),
        (DataLoader(list("abcdefghij"), 2, collate_fn="".join), ["bd", "f"]),
        (DataLoader(range(10), 3, sampler=SubsetRandomSampler([0, 9, 0, 9, 0, 9])), [[9, 9, 9]]),
        (DataLoader(range(10), 9, sampler=WeightedRandomSampler((Y == 3).tolist(), 20)), [[3] * 6]),
        (list("abcdefghij"), ["b", "d", "f"]),
    ],
)
def test_client_samples_keep_the_structure_of_the_data_set(data, expected):
    def plain(value):
        if isinstance(value, dict):
            return {name: plain(each) for name, each in value.items()}
        return [plain(each) for each in value] if isinstance(value, list) else getattr(value, "tolist", lambda: value)()

    seen = []
    run_round(lambda model, own: seen.extend(own), data)
    assert plain(seen) == expected


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"train": DataLoader(ChainDataset([]))}, "iterable"),
        ({"train": DataLoader(range(4), sampler=[0, 1])}, "has a `list`"),
        ({"train": DataLoader(range(4), batch_sampler=[[0]])}, "no `batch_size`"),
        ({"train": [DataLoader(range(4))] * 2}, "is a `list`"),
        ({"fit": lambda model, data, lr: None}, "lr"),
        ({"test": (X, Y)}, "how to evaluate"),
        ({"evaluate": lambda model, data: 1.0, "loss": nn.MSELoss()}, "takes the place"),
        ({"averaged": ["bse"]}, "has no `bse`"),
    ],
)
def test_wrong_arguments_are_refused(options, says):
    with pytest.raises(QuorateError, match=says):
        Training(own_training(Adapted, **{"fit": lambda model, data: 1.0, "train": (X, Y)} | options), iid, 1, Rand(0))


def test_state_keeps_its_types_and_holds_no_objects():
    state = {"a.b": {0: (1, 2.5, None)}, "steps": Counter([3, 3]), "best": [float("inf"), True, torch.tensor(2)]}
    found = unpack_state(nest(flatten(pack_state(state))))
    assert (found, type(found["steps"])) == (state, Counter)
    with pytest.raises(QuorateError, match=r"`state\['a'\]\[0\]` is a `ReLU`"):
        pack_state({"a": [nn.ReLU()]})


@pytest.mark.parametrize("repeatable", ["", "1"])
def test_a_real_client_draws_new_random_numbers_unless_it_chooses_the_simulations(monkeypatch, repeatable):
    drawn = []
    logged = []

    def fit(model, data, seed):
        from_seed = torch.rand(8, generator=torch.Generator().manual_seed(torch.initial_seed())).tolist()
        drawn.append((torch.rand(8).tolist(), np.random.bytes(16), random.getrandbits(128), seed, from_seed))
        model.adapter.weight.data += 1
        return 1.0

    monkeypatch.setenv("QUORATE_REPEATABLE", repeatable)
    training = Training(own_training(Adapted, fit, (X, Y)), iid, 1, Rand(0))
    start = training.initial()
    before = torch.get_rng_state()
    for _ in range(5):  # the first call is a simulation's
        training.own_code.fit(start, torch.arange(3), {}, 0, 0, 7)
        training.own_code.use_secret_randomness(logged.append)
    assert torch.equal(torch.get_rng_state(), before)
    assert bool(logged) == bool(repeatable)
    assert (drawn[0] == drawn[1]) == bool(repeatable)
    assert (drawn[1][0] == drawn[1][-1]) == bool(repeatable)
    for values in zip(*drawn[1:], strict=True):
        assert (values.count(values[0]) == 4) == bool(repeatable)


def test_an_evaluation_needs_a_loss_only_for_early_stopping():
    task = own_training(Adapted, lambda model, data: 1.0, (X, Y), (X, Y), evaluate=lambda model, data: {"dice": 0.5})
    training = Training(task, iid, 1, Rand(0))
    assert training.own_code.evaluate(training.initial(), task.test) == {"dice": 0.5}
    stopping = Training(replace(task, early_stopping=EarlyStoppingSettings(metric="loss")), iid, 1, Rand(0))
    with pytest.raises(QuorateError, match="the evaluation has no `loss`"):
        stopping.own_code.evaluate(training.initial(), task.test)


def test_a_function_that_trains_nothing_in_the_first_round_is_refused():
    training = Training(own_training(Adapted, lambda model, data: 1.0, (X, Y)), iid, 1, Rand(0))
    with pytest.raises(QuorateError, match="left the model as it was in round 1"):
        training.own_code.fit(training.initial(), Y, {}, 0, 0, 7)


def test_a_function_that_changes_only_running_statistics_must_name_them():
    def fit(model, data):
        model.norm(data[0])

    training = Training(own_training(Adapted, fit, (X, Y)), iid, 1, Rand(0))
    with pytest.raises(QuorateError, match="left the model as it was in round 1"):
        training.own_code.fit(training.initial(), Y, {}, 0, 0, 7)
    training = Training(own_training(Adapted, fit, (X, Y), averaged=["norm"]), iid, 1, Rand(0))
    training.own_code.fit(training.initial(), Y, {}, 0, 0, 7)


@pytest.mark.integration
def test_a_run_records_no_training_loss_if_the_function_returns_none(tmp_path):
    def fit(model, data):
        model.adapter.weight.data += 1

    done = simulate(own_training(Adapted, fit, (X, Y)), 2, rounds=2, out=tmp_path / "run")
    lines = read_lines(done.folder / "metrics.jsonl")
    assert lines
    assert {line.get("loss") for line in lines} == {None}


def test_the_same_seed_in_each_round_is_refused():
    def fit(model, data):
        torch.manual_seed(42)
        model.adapter.weight.data += 1
        return 1.0

    training = Training(own_training(Adapted, fit, (X, Y)), iid, 1, Rand(0))
    training.own_code.fit(training.initial(), Y, {}, 0, 0, 7)
    with pytest.raises(QuorateError, match="the same seed in each round"):
        training.own_code.fit(training.initial(), Y, {}, 0, 1, 8)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore")
def test_a_trainer_gets_its_own_kind_of_data_and_its_results_are_read(tmp_path):
    from datasets import Dataset
    from transformers import Trainer, TrainingArguments

    class Model(nn.Linear):
        def forward(self, x, labels):
            return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

    def make_trainer(model, data):
        assert isinstance(data, Dataset)
        arguments = TrainingArguments(tmp_path, max_steps=1, use_cpu=True, report_to=[], save_strategy="no")
        return Trainer(model, arguments, train_dataset=data, eval_dataset=data)

    rows = Dataset.from_dict({"x": X.tolist(), "labels": Y.tolist()})
    model = Model(2, 1)
    task = own_training(
        model,
        lambda *given: make_trainer(*given).train(),
        rows,
        rows,
        evaluate=lambda *given: make_trainer(*given).evaluate(),
    )
    training = Training(task, iid, 1, Rand(0))
    own = torch.tensor([1, 3, 5])
    expected = pytest.approx(model(X[own], Y[own])["loss"].item(), rel=1e-5)
    assert training.own_code.fit(training.initial(), own, {}, 0, 0, 7)[1] == expected
    assert training.own_code.evaluate(training.initial(), task.test, own) == {"test_loss": expected}
