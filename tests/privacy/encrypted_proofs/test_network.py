import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import DataError, RecipeError
from quorate.privacy.encrypted_proofs.network import Network, describe_network
from quorate.tasks import Task
from quorate.tasks.data.samples import Samples
from quorate.tasks.logistic_regression import logistic_regression
from quorate.tasks.svm import svm
from quorate.tasks.table import table
from tests.privacy.encrypted_proofs.activations import Square


def make_task(model, loss=functional.cross_entropy, y=None):
    data = torch.zeros(4, 3), torch.tensor([0, 1, 0, 1]) if y is None else y
    return Task(model, loss, data, data)


def make_hidden(*middle, outputs=2):
    return lambda: nn.Sequential(nn.Linear(3, 5), *middle, nn.Linear(5, outputs))


def test_built_in_tasks_are_recognised():
    settings = {"file": "generated", "features": 7, "samples": 20, "l2": 0.5}
    assert describe_network(logistic_regression(**settings)) == Network(7, "logistic", biases=(False,), l2=0.5)
    assert describe_network(svm(**settings)).loss == "squared_hinge"
    assert describe_network(svm(squared=False, **settings)).loss == "hinge"


@pytest.mark.integration
@pytest.mark.parametrize("model", ["linear", "mlp"])
@pytest.mark.parametrize("target", ["kind", "price"])
def test_tables_have_the_loss_of_their_network(tmp_path, model, target):
    rows = [f"{i % 7},{i * i % 11},{'ab'[i % 2]},{250_000 + 1234.5 * (i * 7 % 31)}" for i in range(40)]
    (tmp_path / "rows.csv").write_text("\n".join(["a,b,kind,price", *rows]))
    task = table(data=tmp_path, file="rows.csv", target=target, model=model, recipe_folder=tmp_path)
    network, module = describe_network(task), task.model()
    parameters = nn.utils.parameters_to_vector(module.parameters()).double()
    found = network.compute_loss(parameters, network.encode_rows(task.train.x, task.train.y))
    assert found.item() == pytest.approx(task.loss(module(task.train.x), task.train.y).item(), rel=1e-5)


@pytest.mark.parametrize(
    ("layer", "name"), [(nn.ReLU, "relu"), (nn.Tanh, "tanh"), (nn.Sigmoid, "sigmoid"), (Square, "square")]
)
def test_activations_are_recognised_by_what_they_compute(layer, name):
    state = torch.get_rng_state()
    assert describe_network(make_task(make_hidden(layer()))).activation == name
    assert torch.equal(state, torch.get_rng_state())


def test_one_logit_with_binary_cross_entropy_is_logistic_regression():
    task = make_task(lambda: nn.Linear(3, 1), nn.BCEWithLogitsLoss(), torch.ones(4, 1))
    assert describe_network(task) == Network(3, "logistic", target_scale=2.0, target_shift=-1.0)


@pytest.mark.parametrize("inputs", [3, 5, 30])
def test_a_sigmoid_with_binary_cross_entropy_is_logistic_regression(inputs):
    data = torch.zeros(4, inputs), torch.ones(4, 1)
    task = Task(lambda: nn.Sequential(nn.Linear(inputs, 1), nn.Sigmoid()), nn.BCELoss(), data, data)
    assert describe_network(task) == Network(inputs, "logistic", target_scale=2.0, target_shift=-1.0)


@pytest.mark.integration
@pytest.mark.parametrize(
    "task",
    [
        make_task(make_hidden(nn.GELU())),
        make_task(make_hidden(nn.ReLU6())),
        make_task(make_hidden(nn.LeakyReLU())),
        make_task(make_hidden(nn.ReLU(), nn.Dropout(0.1))),
        make_task(make_hidden(nn.LayerNorm(5))),
        make_task(make_hidden(nn.ReLU(), nn.Linear(5, 5), nn.ReLU())),
        make_task(make_hidden(nn.ReLU(), outputs=3)),
        make_task(make_hidden(nn.ReLU()), nn.CrossEntropyLoss(label_smoothing=0.01)),
        make_task(make_hidden(nn.ReLU()), nn.CrossEntropyLoss(torch.tensor([1.0, 2.0], dtype=torch.float64))),
        make_task(make_hidden(nn.ReLU()), nn.CrossEntropyLoss(reduction="sum")),
        make_task(lambda: nn.Linear(3, 1), nn.HuberLoss(delta=5.0), torch.ones(4, 1)),
    ],
)
def test_other_models_and_losses_are_refused_with_a_pointer_to_audits(task):
    with pytest.raises(RecipeError, match="encrypted proofs can't check this model") as error:
        describe_network(task)
    assert "audits" in error.value.hint


@pytest.mark.integration
@pytest.mark.parametrize(
    ("task", "why"),
    [
        (make_task(make_hidden(nn.ReLU(), nn.Dropout(0.1))), "it has dropout"),
        (make_task(lambda: nn.ModuleList([nn.Linear(5, 1), nn.Linear(3, 5)])), "in the order in which they are"),
    ],
)
def test_a_refusal_names_what_to_change(task, why):
    with pytest.raises(RecipeError, match=why):
        describe_network(task)


def test_a_label_of_a_third_class_is_refused():
    with pytest.raises(DataError, match="the labels 0 and 1, but a row has another"):
        Network(1, "logistic", target_scale=2.0, target_shift=-1.0).encode_rows(torch.ones(2, 1), torch.tensor([1, 2]))


def test_a_data_set_is_read_as_a_table():
    samples = Samples([(torch.tensor([1.0, 2, 3]), 0), (torch.tensor([4.0, 5, 6]), 1)])
    network = describe_network(Task(lambda: nn.Linear(3, 2), functional.cross_entropy, samples, samples))
    assert network._read_table(samples, torch.tensor([1, 0])).tolist() == [[4, 5, 6, 1], [1, 2, 3, -1]]


@pytest.mark.parametrize(
    "collate",
    [
        lambda rows: (torch.rand(1, 3), torch.ones(1)),
        lambda rows: (torch.ones(1, rows[0]), torch.ones(1)),
        lambda rows: (torch.ones(1, 3), torch.ones(1, rows[0])),
    ],
)
def test_random_or_ragged_samples_are_no_table(collate):
    with pytest.raises(DataError, match="fixed rows of one length"):
        Network(3, "squared")._read_table(Samples([1, 3], collate), torch.arange(2))


@pytest.mark.parametrize(
    ("x", "y", "says"),
    [
        ({"input": torch.ones(3)}, 0, "not a table"),
        (torch.ones(3), torch.ones(2), "not a table"),
        (torch.ones(2, 3), 0, "features of a row"),
        (torch.ones(3).long(), 0, "features of a row"),
    ],
)
def test_samples_need_real_features_and_one_target(x, y, says):
    samples = Samples([(x, y)])
    with pytest.raises(RecipeError, match=says):
        describe_network(Task(lambda: nn.Linear(3, 2), functional.cross_entropy, samples, samples))
