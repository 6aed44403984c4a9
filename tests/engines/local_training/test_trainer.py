from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional

from quorate.engines.local_training import compiled_model, fused_mlp
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.federated.lazy_updates import LazyUpdate
from quorate.federated.local import LocalWork, Trained, train
from quorate.tasks import Data, Task
from quorate.training.gradient import TaskError
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training
from tests.engines.local_training.local_work import MODELS, SGD, planned, training
from tests.tiny import classes, mlp, randn
from tests.tiny import training as made_ready


def one_by_one(made: Training, works: list[LocalWork]) -> list[Trained]:
    return [train(made.gradient, made.layout, work) for work in works]


def assert_near(got: list[object], wanted: list[Trained], tolerance: float) -> None:
    assert len(got) == len(wanted)
    for each, slow in zip(got, wanted, strict=True):
        assert isinstance(each, Trained)
        assert each.steps == slow.steps
        assert each.loss == pytest.approx(slow.loss, rel=tolerance, abs=tolerance)
        assert (slow.parameters - each.parameters).norm() <= tolerance * slow.parameters.norm()


@pytest.mark.integration
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-10), (torch.float32, 1e-5)])
@pytest.mark.parametrize("sizes", [[12] * 5, [1, 9, 4, 0, 17], [30]])
def test_clients_side_by_side_agree_with_sequential_computation(name, dtype, tolerance, sizes):
    made = training(name, dtype)
    works, together = planned(made, sizes, epochs=2), CohortTrainer(made.gradient)
    assert_near(together(works), one_by_one(made, works), tolerance)
    assert together.reasons == {}


@pytest.mark.slow
@given(
    name=st.sampled_from(sorted(MODELS)),
    sizes=st.lists(st.integers(0, 20), min_size=1, max_size=6),
    batch=st.sampled_from([1, 3, 10, "full"]),
    epochs=st.integers(1, 3),
    most=st.sampled_from([None, 0, 1, 4]),
    factor=st.sampled_from([1.0, 0.5]),
    proximal=st.sampled_from([0.0, 0.7]),
    l2=st.sampled_from([0.0, 0.1]),
    decay=st.sampled_from([0.0, 0.1]),
    shifted=st.booleans(),
    anchored=st.booleans(),
    own_start=st.booleans(),
    part=st.sampled_from(["all", "first", "last", "bias"]),
)
@settings(deadline=None, max_examples=60)
def test_any_local_work_agrees_with_one_by_one(
    name, sizes, batch, epochs, most, factor, proximal, l2, decay, shifted, anchored, own_start, part
):
    made = training(name, l2=l2)
    d, places = made.layout.numel, made.layout.places
    _, shape, offset = {"first": places[0], "bias": places[-1], "last": places[-2]}.get(part, places[0])
    trainable = None if part == "all" else (slice(offset, offset + shape.numel()),)
    optimizer = Optimizer("sgd", {"lr": 0.1, "weight_decay": decay})
    works = [
        replace(
            work,
            start=work.start + 0.1 * randn(d, seed=client).double() if own_start else work.start,
            shift=0.1 * randn(d, seed=client + 50).double() if shifted else None,
            anchor=0.1 * randn(d, seed=client + 90).double() if anchored else None,
        )
        for client, work in enumerate(
            planned(
                made,
                sizes,
                batch=batch,
                epochs=epochs,
                factor=factor,
                proximal=proximal,
                max_steps=most,
                trainable=trainable,
            )
        )
    ]
    works = [replace(work, optimizer=optimizer) for work in works]
    together = CohortTrainer(made.gradient)
    assert_near(together(works), one_by_one(made, works), 1e-10)
    assert together.reasons == {}


def squared(output: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return (output - functional.one_hot(y, 3)).square().mean()


@pytest.mark.slow
@pytest.mark.parametrize("rows", [4, 9, 30, 200])
@pytest.mark.parametrize("trainable", [None, (slice(0, 130 * 520),), (slice(130 * 520, 130 * 521),)])
def test_windows_of_any_length_agree_with_sequential_computation(rows, trainable, monkeypatch):
    monkeypatch.setattr(fused_mlp, "_ROWS", rows)
    made = training("large")
    works = planned(made, [57, 60, 3, 22], epochs=8, trainable=trainable)
    for work, together in zip(works, CohortTrainer(made.gradient)(works), strict=True):
        alone = train(made.gradient, made.layout, work)
        assert isinstance(together, Trained)
        torch.testing.assert_close(together.parameters, alone.parameters, rtol=0, atol=1e-10)
        assert together.loss == pytest.approx(alone.loss, rel=1e-9)


@pytest.mark.parametrize("name", ["wide", "large"])
@pytest.mark.parametrize("loss", [squared, nn.CrossEntropyLoss(label_smoothing=0.1), nn.CrossEntropyLoss()])
def test_any_loss_agrees_with_sequential_computation(name, loss):
    made = training(name, loss=loss)
    works, together = planned(made, [5, 8, 3]), CohortTrainer(made.gradient)
    assert_near(together(works), one_by_one(made, works), 1e-10)
    assert together.reasons == {}


def test_equal_work_has_equal_bits():
    made = training("large", torch.float32)
    works = planned(made, [20, 7, 20, 13])
    first, again = CohortTrainer(made.gradient)(works), CohortTrainer(made.gradient)(works)
    assert all(torch.equal(a.parameters, b.parameters) for a, b in zip(first, again, strict=True))


def test_exact_training_has_the_bits_of_sequential_computation():
    made = training("wide", torch.float32)
    works = planned(made, [12, 9])
    for each, slow in zip(CohortTrainer(made.gradient, exact=True)(works), one_by_one(made, works), strict=True):
        assert torch.equal(each.parameters, slow.parameters)
        assert each.loss == slow.loss


def test_many_clients_are_divided_into_chunks(monkeypatch):
    made = training("wide")
    works = planned(made, [7, 3, 9, 4, 5, 6, 8])
    monkeypatch.setattr(compiled_model, "_MOST_CLIENTS", 3)
    assert_near(CohortTrainer(made.gradient)(works), one_by_one(made, works), 1e-10)


def test_updates_of_few_steps_are_lazy_and_those_of_many_are_not():
    made = training("wide")
    few, many = (CohortTrainer(made.gradient)(planned(made, [size, size]))[0] for size in (8, 60))
    assert isinstance(few.parameters, LazyUpdate)
    assert not isinstance(many.parameters, LazyUpdate)


@pytest.mark.parametrize("name", ["wide", "large", "cnn"])
@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_a_client_that_fails_does_not_change_the_others(name, bad):
    made = training(name)
    works = planned(made, [12, 9, 12])
    broken = int(works[1].orders[0][5])
    wanted = one_by_one(made, [works[0], works[2]])
    made.train.x[broken] = bad
    clean = [broken not in work.orders[0].tolist() for work in (works[0], works[2])]
    got = CohortTrainer(made.gradient)(works)
    assert isinstance(got[1], TaskError)
    assert "not finite" in str(got[1])
    for each, slow, fine in zip((got[0], got[2]), wanted, clean, strict=True):
        if fine:
            assert_near([each], [slow], 1e-10)
        else:
            assert isinstance(each, TaskError)
    assert any(clean)


def dropping():
    return nn.Sequential(nn.Linear(6, 9), nn.Dropout(0.5), nn.Linear(9, 3)).double()


class Own(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(6, 3)

    def forward(self, x):
        return self.inner(x) * 2


def hooked():
    model = mlp(torch.float64)
    model[0].register_forward_hook(lambda module, given, output: output * 2)
    return model


def picky(output: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(output, y) * (2 if output.sum().item() > 0 else 1)


@pytest.mark.parametrize(
    ("build", "loss", "optimizer", "expected"),
    [
        (mlp, functional.cross_entropy, Optimizer("sgd", {"lr": 0.1, "momentum": 0.9}), "has `momentum`"),
        (mlp, functional.cross_entropy, Optimizer("adam", {"lr": 0.1}), "`adam`, not `sgd`"),
        (dropping, functional.cross_entropy, SGD, "draws random numbers"),
        (Own, functional.cross_entropy, SGD, "not a plain MLP"),
        (hooked, functional.cross_entropy, SGD, "not a plain MLP"),
        (mlp, picky, SGD, "hand-written"),
    ],
)
def test_unsupported_models_and_optimizers_are_trained_one_by_one_with_a_reason(build, loss, optimizer, expected):
    made = made_ready(classes(lambda: build().double(), dtype=torch.float64, loss=loss))
    works = [replace(work, optimizer=optimizer) for work in planned(made, [9, 6])]
    together = CohortTrainer(made.gradient)
    got = together(works)
    (reason,) = together.reasons
    assert expected in reason
    for each, slow in zip(got, one_by_one(made, works), strict=True):
        assert torch.equal(each.parameters, slow.parameters)


def test_a_parameter_that_is_trained_partly_is_trained_one_by_one():
    made = training("mlp")
    works, together = planned(made, [9], trainable=(slice(2, 5),)), CohortTrainer(made.gradient)
    assert_near(together(works), one_by_one(made, works), 1e-12)
    assert "only partly" in next(iter(together.reasons))


def test_labels_out_of_range_are_an_error_of_the_task():
    data = Data(randn(20, 6), torch.full((20,), 7))
    made = made_ready(Task(mlp, functional.cross_entropy, data, data))
    for result in CohortTrainer(made.gradient)(planned(made, [5, 5])):
        assert isinstance(result, TaskError)


def test_empty_cohort_gives_an_empty_result():
    assert CohortTrainer(training("mlp").gradient)([]) == []
