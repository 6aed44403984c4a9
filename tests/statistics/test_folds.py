"""The division of a site's rows into folds."""

from __future__ import annotations

import numpy as np
import pytest

from quorate.core.prng import Rand
from quorate.statistics.folds import assign_folds
from quorate.tasks.records import Records, Schema, Variable

CLASSES, NUMBERS = Schema((), Variable("y", ("no", "yes")), 1), Schema((), Variable("y"))


def assign(target, person=None, schema=CLASSES, folds=5, seed=0):
    rows = np.arange(len(target))
    target, person = np.asarray(target, dtype=np.float64), rows if person is None else person
    return assign_folds(Records(np.empty((len(rows), 0)), target, target, person, rows), schema, folds, Rand(seed))


def test_folds_are_stratified_and_seeded():
    target = np.random.default_rng(0).random(103) < 0.2
    folds = assign(target)
    for chosen in (folds, folds[target], folds[~target]):
        assert np.ptp(np.bincount(chosen, minlength=5)) <= 1
    assert np.array_equal(folds, assign(target))
    assert not np.array_equal(folds, assign(target, seed=1))


def test_folds_group_by_person_regardless_of_id_values():
    generator = np.random.default_rng(1)
    person, target = generator.integers(0, 30, 100), generator.integers(0, 2, 100)
    folds = assign(target, person)
    assert len(set(zip(person, folds, strict=True))) == len(set(person))
    assert np.array_equal(folds, assign(target, 1000 - 7 * person))


def test_numeric_target_is_stratified_in_shuffled_blocks():
    target = np.random.default_rng(2).permutation(100)
    blocks = assign(target, schema=NUMBERS)[np.argsort(target)].reshape(20, 5)
    assert (np.sort(blocks, axis=1) == np.arange(5)).all()
    assert len(set(blocks[:, 0])) > 2


@pytest.mark.parametrize("schema", [CLASSES, NUMBERS])
@pytest.mark.parametrize("people", [0, 1, 3])
def test_with_fewer_people_than_folds_each_has_a_fold_of_their_own(schema, people):
    folds = assign(np.arange(people) % 2, schema=schema)
    assert (len(set(folds)), folds.dtype) == (people, np.int64)
    assert set(folds) <= set(range(5))


def test_sites_of_one_size_do_not_put_their_only_event_into_the_same_fold():
    assert len({assign(np.arange(10) == row)[row] for row in range(10)}) > 2
