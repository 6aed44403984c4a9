from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.core.messages import Incompatible
from quorate.exchange.redundancy_codes.detox import Detox
from quorate.exchange.redundancy_codes.repetition import Repetition
from tests.exchange.redundancy_codes.forgeries import KINDS, gradients, honest_results, with_forged


@pytest.mark.integration
@settings(deadline=None, max_examples=60)
@given(
    s=st.integers(0, 5),
    kind=st.sampled_from(KINDS),
    seed=st.integers(0, 10**6),
    rule=st.sampled_from(["geometric_median", "median", "krum", "multi_krum"]),
)
def test_forged_results_move_the_mean_no_farther_than_honest_groups_are_apart(s, kind, seed, rule):
    code, n, d = Detox(s, aggregator=rule), 27, 20
    byzantine = list(range(3))[:s] + list(range(3, 6))[: max(0, s - 3)]
    batches = gradients(n, d, seed)
    honest = honest_results(code, batches)
    found = code.decode(with_forged(honest, byzantine, kind, seed), batches[0])
    groups = torch.stack(honest[::3]) / 3
    spread = max(float((one - other).norm()) for one in groups for other in groups)
    assert (found.mean - groups.mean(0)).norm() <= 2 * spread


@pytest.mark.integration
def test_a_forged_result_in_the_minority_changes_nothing_and_is_identified():
    batches = gradients(15, 10, 0)
    code = Detox(1)
    honest = honest_results(code, batches)
    for kind in KINDS:
        found = code.decode(with_forged(honest, [7], kind, 0), batches[0])
        assert torch.equal(found.mean, code.decode(honest, batches[0]).mean)
        assert found.faulty == (() if kind == "missing" else (7,))


def test_no_worker_is_faulty_where_byzantine_ones_may_be_the_majority():
    batches = gradients(15, 10, 0)
    code = Detox(2)
    results = honest_results(code, batches)
    results[0] = results[1] = 9 * results[0]
    assert code.decode(results, batches[0]).faulty == ()


def test_a_group_without_a_result_counts_as_controlled_by_byzantine_workers():
    batches = gradients(15, 10, 0)
    code = Detox(3)
    results = honest_results(code, batches)
    expected = code.mean([results[3], results[6], results[9], results[12]], missing=1)
    assert torch.equal(code.decode([None] * 3 + results[3:], batches[0]).mean, expected)
    with pytest.raises(RunError, match="2 groups sent no result, but 3 Byzantine workers can control 1 at most"):
        code.decode([None] * 6 + results[6:], batches[0])


def test_without_replicas_it_is_the_aggregator():
    batches = gradients(15, 10, 0)
    plain, voted = Detox(0, aggregator="mean"), Repetition(1)
    means = [code.decode(honest_results(code, batches), batches[0]).mean for code in (plain, voted)]
    torch.testing.assert_close(*means)


@pytest.mark.parametrize(
    ("code", "n", "message"),
    [
        (Detox(1), 10, "detox divides workers into groups of 3, but 10 is not a multiple of 3\nhint: workers = 9"),
        (
            Detox(4),
            9,
            "can control 2 of 3 groups, but geometric_median withstands 1\nhint: s = 3, or",
        ),
    ],
)
def test_refuses_a_number_of_workers_without_enough_groups(code, n, message):
    with pytest.raises(Incompatible, match=message):
        code.batches(n, 0)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"r": 4}, "a vote in groups of r = 4 may be a tie: use an odd r"),
        ({"aggregator": "centered_clipping"}, "`centered_clipping` needs more arguments than f"),
        ({"aggregator": "medain"}, "did you mean `median`"),
    ],
)
def test_refuses_settings_that_do_not_fit(settings, message):
    with pytest.raises(Exception, match=message):
        Detox(**settings)
