"""Cases of `test_joined_batches.py`, with a real server."""

from __future__ import annotations

from tests.integrations.launch import run_cases
from tests.loops.federation.machines import Federation
from tests.loops.federation.node_cases import start_node
from tests.loops.parties.joined import CASES, EXACT, measure_error, train_joined, train_party


def train_on_node(number, rank, size, case, **settings):
    return train_party(case, number, part=slice(rank, None, size), workers=3, **settings)


def case_a_federation_has_the_gradient_of_the_joined_batch(where):
    """The second party has two processes."""
    for name, masks in zip(CASES, (False, True), strict=True):
        settings = {"case": CASES[name], "secure_aggregation": masks}
        with Federation(where / name) as federation:
            nodes = [start_node(federation, train_on_node, *each, **settings) for each in enumerate((1, 2, 1))]
            gradients = [each.result() for node in nodes for each in node]
        error = max(measure_error(each, train_joined(CASES[name])) for each in gradients)
        print(f"federation, secure_aggregation={masks}, {name}: relative error {error:.1e}")
        assert error < EXACT


if __name__ == "__main__":
    run_cases(globals())
