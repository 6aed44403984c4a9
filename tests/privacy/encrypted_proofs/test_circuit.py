import pytest
import torch

from quorate.privacy.encrypted_proofs.circuit import MAX_LOGIT, Circuit


def make_circuit(table=None):
    generator = torch.Generator().manual_seed(0)
    table = torch.zeros(1, 1, dtype=torch.float64) if table is None else table
    return Circuit(table, lambda shape: torch.randn(shape, generator=generator, dtype=torch.float64), True)


def test_the_sigmoid_is_pytorchs_within_its_range_and_bounded_beyond():
    circuit = make_circuit()
    x = torch.cat([torch.linspace(-20, 20, 4001), torch.linspace(-MAX_LOGIT, MAX_LOGIT, 4001)]).double()
    assert (circuit.sigmoid(circuit.make_variable(x)) - x.sigmoid()).abs().max() < 1e-6
    assert abs(circuit.total.item()) < 1e-9
    far = circuit.sigmoid(circuit.make_variable(torch.tensor([-1e9, -1e4, 1e4, 1e9], dtype=torch.float64)))
    assert ((far >= 0) & (far <= 1)).all()


@pytest.mark.parametrize(("rows", "batch"), [(5, 5), (300, 4), (300, 300), (5000, 4000)])
def test_sums_of_rows_are_matrix_products_for_small_and_large_batches(rows, batch):
    generator = torch.Generator().manual_seed(1)
    table, weights = (torch.randn(n, k, generator=generator, dtype=torch.float64) for n, k in ((rows, 9), (batch, 2)))
    positions, circuit = torch.randint(rows, (batch,), generator=generator), make_circuit(table)
    torch.testing.assert_close(
        circuit.sum_rows(circuit.make_variable(weights), positions), weights.T @ table[positions]
    )
    assert bool(circuit.table_products) == (batch >= 300)
    assert abs(circuit.total.item()) < 1e-9


@pytest.mark.parametrize(("x", "bit"), [(-1.5, 1.0), (1.5, 0.0), (1.5, 0.75), (1.5, 2.0)])
def test_relu_has_no_solution_with_a_wrong_derivative(monkeypatch, x, bit):
    circuit = make_circuit()
    allocate = circuit._allocate
    monkeypatch.setattr(
        circuit, "_allocate", lambda left, right: allocate(left if circuit.products else left * 0 + bit, right)
    )
    circuit.relu(circuit.make_variable(torch.tensor([x], dtype=torch.float64)))
    assert abs(circuit.total.item()) > 0.01
