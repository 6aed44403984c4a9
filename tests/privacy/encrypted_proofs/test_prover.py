import copy
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import DataError
from quorate.privacy.encrypted_proofs.circuit import Circuit
from quorate.privacy.encrypted_proofs.key_holder import answer_query, read_result
from quorate.privacy.encrypted_proofs.network import Network, describe_network
from quorate.privacy.encrypted_proofs.prover import compute_witness, encrypt_proof, encrypt_rows
from quorate.privacy.encrypted_proofs.statement import Statement
from quorate.privacy.encrypted_proofs.verifier import make_query
from quorate.tasks import Task
from quorate.tasks.svm import hinge_loss, squared_hinge_loss
from tests.privacy.encrypted_proofs.activations import Square

MODELS = {
    "linear": lambda outputs: nn.Linear(4, outputs),
    "no bias": lambda outputs: nn.Linear(4, outputs, bias=False),
    **{
        layer.__name__: lambda outputs, layer=layer: nn.Sequential(nn.Linear(4, 3), layer(), nn.Linear(3, outputs))
        for layer in (nn.ReLU, nn.Tanh, nn.Sigmoid, Square)
    },
}
LOSSES = {  # the loss, the number of outputs, and the targets made from labels 0 and 1
    "cross entropy": (functional.cross_entropy, 2, lambda y: y),
    "binary": (functional.binary_cross_entropy_with_logits, 1, lambda y: y.double()[:, None]),
    "squared": (functional.mse_loss, 1, lambda y: 3 * y.double()[:, None] - 0.5),
    "squared hinge": (squared_hinge_loss, 1, lambda y: 2 * y.double()[:, None] - 1),
    "hinge": (hinge_loss, 1, lambda y: 2 * y.double()[:, None] - 1),
}


def train_plainly(model_name, loss_name, rows=20, batch=7):
    """Return a statement, its table, and the update of a plain PyTorch loop with all options of SGD."""
    torch.manual_seed(0)
    loss, outputs, make_targets = LOSSES[loss_name]
    x, y = torch.randn(rows, 4, dtype=torch.float64), make_targets(torch.randint(2, (rows,)))
    model = MODELS[model_name](outputs).double()
    network = describe_network(Task(lambda: copy.deepcopy(model), loss, (x, y), (x, y), l2=0.02))
    start = nn.utils.parameters_to_vector(model.parameters()).detach()
    batches = torch.randperm(rows).split(batch)
    rates = [0.2 / (1 + step) for step in range(len(batches))]
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9, weight_decay=0.01)
    for positions, rate in zip(batches, rates, strict=True):
        flat = nn.utils.parameters_to_vector(model.parameters())
        penalty = 0.02 / 2 * flat.square().sum() + 0.3 / 2 * (flat - start).square().sum()
        optimizer.zero_grad()
        (loss(model(x[positions]), y[positions]) + penalty).backward()
        optimizer.param_groups[0]["lr"] = rate
        optimizer.step()
    statement = Statement(network, start, rows, batches, rates, 0.6, 16.0, 0.9, 0.01, 0.3)
    return statement, network.encode_rows(x, y), nn.utils.parameters_to_vector(model.parameters()).detach() - start


@pytest.mark.slow
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("loss", LOSSES)
def test_the_update_is_that_of_a_plain_loop(model, loss):
    statement, table, expected = train_plainly(model, loss)
    torch.testing.assert_close(compute_witness(statement, table).update, expected, atol=1e-7, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "loss", "rows", "batch"),
    [
        ("linear", "cross entropy", 1, 1),
        ("no bias", "squared", 4100, 4100),
        ("linear", "squared hinge", 1000, 600),
        ("ReLU", "cross entropy", 600, 600),
        ("Tanh", "hinge", 20, 7),
        ("Sigmoid", "squared", 20, 7),
        ("Square", "binary", 20, 7),
    ],
)
def test_an_honest_proof_passes_and_one_of_a_changed_cell_fails(keys, model, loss, rows, batch):
    public_keys, secret = keys
    statement, table, _ = train_plainly(model, loss, rows, batch)
    committed, changed = encrypt_rows(table, public_keys), table.clone()
    changed[-1, 2] += 20
    proofs = [encrypt_proof(statement, compute_witness(statement, each), 0.7, public_keys) for each in (table, changed)]
    assert (len(committed), *map(len, proofs[0])) == statement.counts
    assert [answer_query(make_query(statement, committed, each, public_keys), secret) for each in proofs] == [
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("changes", "factor", "message"),
    [
        ({}, 100.0, "root mean square of at most 32"),
        ({}, float("nan"), "root mean square"),
        ({"value_range": 0.001}, 1.0, "`value_range` is 0.001"),
        ({"parameters": torch.full((3,), 500.0)}, 1.0, "logits up to 800"),
        ({"network": Network(2, "squared"), "parameters": torch.full((3,), 1e5), "value_range": 1e9}, 1.0, "precision"),
    ],
)
def test_an_honest_client_sends_nothing_that_might_fail(changes, factor, message):
    statement = Statement(Network(2, "logistic"), torch.zeros(3), 4, [torch.arange(4)], [0.1], 1.0, 16.0)
    table = torch.tensor([[factor, factor, 1.0]] * 4, dtype=torch.float64)
    with pytest.raises(DataError, match=message) as error:
        compute_witness(replace(statement, **changes), table)
    with pytest.raises(DataError) as other:
        compute_witness(replace(statement, **changes), table * torch.tensor([1.5, 1.5, 1.0]))
    assert error.value.problem == other.value.problem  # which the server reads


@pytest.mark.parametrize("rows", [1, 2, 3])
@pytest.mark.parametrize("inputs", [1, 2, 3, 5])
def test_a_large_weight_of_an_empty_column_is_refused_because_it_multiplies_noise(rows, inputs):
    parameters, table = torch.zeros(inputs + 1), torch.ones(rows, inputs + 1, dtype=torch.float64)
    parameters[0], table[:, 0] = 1e5, 0.0
    statement = Statement(Network(inputs, "squared"), parameters, rows, [torch.arange(rows)], [0.1], 1.0, 16.0)
    with pytest.raises(DataError, match="precision"):
        compute_witness(statement, table)


@pytest.mark.integration
@pytest.mark.parametrize("rows", [16, 4096])
def test_the_effect_of_a_wrong_factor_does_not_grow_with_the_batch(monkeypatch, rows):
    statement = Statement(Network(1, "logistic"), torch.zeros(2), rows, [torch.arange(rows)], [1.0], 1.0, 16.0)
    table, sum_rows = torch.ones(rows, 2, dtype=torch.float64), Circuit.sum_rows
    honest = compute_witness(statement, table).update
    monkeypatch.setattr(Circuit, "sum_rows", lambda self, x, batch: sum_rows(self, x + 1e-3 / rows**0.5, batch))
    assert (compute_witness(statement, table).update - honest).norm().item() == pytest.approx(1e-3)


@pytest.mark.parametrize(("bias", "is_near"), [(0.0, True), (1e-7, True), (0.1, False)])
def test_an_input_at_the_kink_of_relu_is_reported(bias, is_near):
    network = Network(1, "squared", hidden=1, biases=(True, False))
    statement = Statement(network, torch.tensor([1.0, bias, 1.0]), 1, [torch.arange(1)], [0.1], 1.0, 16.0)
    assert compute_witness(statement, torch.tensor([[0.0, 1.0]], dtype=torch.float64)).is_near_kink == is_near


@pytest.mark.integration
def test_an_honest_proof_of_the_largest_entries_is_far_within_the_tolerance(keys):
    public_keys, secret = keys
    network, generator = Network(30, "logistic"), torch.Generator().manual_seed(0)
    table = network.encode_rows(31 * torch.randn(2048, 30, generator=generator), torch.ones(2048))
    statement = Statement(network, torch.full((31,), 0.01), 2048, [torch.arange(2048)], [0.01], 1.0, 16.0)
    proof = encrypt_proof(statement, compute_witness(statement, table), 0.7, public_keys)
    query = make_query(statement, encrypt_rows(table, public_keys), proof, public_keys)
    assert abs(read_result(query, secret)) < 0.15 * query.limit.item()
