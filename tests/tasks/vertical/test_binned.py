from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.tasks.vertical.binned import BinnedColumns, select_input_rows

CELLS = st.tuples(st.integers(-1, 4), st.floats(0, 1, width=32))


@pytest.mark.integration
@settings(max_examples=30, deadline=None)
@given(st.lists(CELLS, min_size=1, max_size=8), st.booleans())
def test_binned_columns_expand_to_the_expected_dense_matrix(cells, filled):
    place, share = torch.tensor([each for each, _ in cells]), torch.tensor([each for _, each in cells])
    x = BinnedColumns.from_columns([(place, share, filled)], len(cells), 4)
    expected = [[part if at == own else float(filled and at < own) for at in range(4)] for own, part in cells]
    assert x[:].tolist() == torch.tensor(expected).tolist()
    assert x.shape == (len(cells), 4)


def test_rows_are_chosen_before_or_after_they_are_encoded():
    made = BinnedColumns.from_columns(
        [(torch.arange(6) % 3, torch.rand(6), True), (torch.arange(6) % 2, torch.ones(()), False)], 6, 3
    )
    rows = torch.tensor([4, 0, 5])
    assert torch.equal(select_input_rows(made, rows)[:], made[rows])
    assert torch.equal(torch.cat(list(made.split(4))), made[:])
