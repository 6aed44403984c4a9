from __future__ import annotations

import itertools
from math import inf

import pytest
import torch

from quorate.core.errors import DataError
from quorate.proofs.claim import Job, parse_document
from quorate.proofs.procedure import data_root, make_job
from quorate.tasks import Data
from quorate.tasks.data.samples import Samples
from tests.proofs.loops import data, loop


def test_the_data_root_depends_on_every_bit_and_the_order():
    samples = data()
    changed = samples.x.clone()
    changed[17, 3] += 1e-7 * changed[17, 3].abs() + 1e-9
    labels = samples.y.clone()
    labels[59] = 1 - labels[59]
    others = [Data(changed, samples.y), Data(samples.x, labels), Data(samples.x.flip(0), samples.y.flip(0))]
    assert len({data_root(each) for each in (samples, *others)}) == 4
    assert data_root(samples) == data_root(Data(samples.x.clone(), samples.y.clone()))
    assert not torch.equal(changed, samples.x)


@pytest.mark.parametrize(
    ("nonce", "every", "says"), [("xy", 4, "a nonce consists of hexadecimal"), ("", 0, "at least 1; got 22 and 0")]
)
def test_invalid_nonces_and_intervals_are_refused(nonce, every, says):
    with pytest.raises(DataError, match=says):
        make_job(loop(), nonce, every)


def test_declared_settings_round_trip():
    job = make_job(loop(settings={"limit": inf, "betas": (0.9, 0.99)}), "", 4)
    assert parse_document(job.to_json(), Job, "it") == job
    with pytest.raises(DataError, match="must be JSON values"):
        make_job(loop(settings={"loss": torch.nn.MSELoss()}), "", 4)


def test_the_data_root_covers_all_rows_of_a_sample():
    def root(tokens):
        return data_root(Samples([tokens], lambda rows: (torch.tensor(rows[0]), torch.zeros(1))))

    assert root([1, 2]) == root([1, 2]) != root([1, 3])


def test_samples_that_change_between_readings_have_no_root():
    calls = itertools.count()
    with pytest.raises(DataError, match="read again"):
        data_root(Samples(range(2), lambda _: (torch.tensor([next(calls)]), torch.zeros(1))))
