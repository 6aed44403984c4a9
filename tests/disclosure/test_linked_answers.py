"""The earlier studies that an operator has to approve when sums isolate a few people."""

from types import SimpleNamespace

import numpy as np

from quorate.sites.disclosure.overlaps.guard import _select_linked


def read_members(people):
    return SimpleNamespace(everybody=np.packbits(np.bincount(people) > 0))


def test_answers_about_unrelated_people_need_no_approval():
    memory = SimpleNamespace(read_members=read_members)
    answers = [[30], [9, 30], [2, 40], [1, 9]]
    assert _select_linked(memory, read_members([0, 1]), answers) == [[30], [9, 30], [1, 9]]
