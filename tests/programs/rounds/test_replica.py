"""A worker's two models, if its weights have 16 bits."""

from __future__ import annotations

import pytest
import torch

from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.exchange import Exchange
from quorate.programs.rounds.replica import make_replica
from quorate.training.outer_optimizers.sgd import Sgd
from tests.programs.rounds.parts import Model, make_change, make_method

SMALL = 2**-12  # far below the gap of bfloat16 at 1


@pytest.mark.parametrize(("optimizer", "is_late"), [(None, True), (Sgd(), True), (Sgd(), False)], ids=str)
def test_merges_below_the_resolution_add_up_and_are_not_sent_back(optimizer, is_late):
    method = make_method(1, outer_optimizer=optimizer)
    replica = make_replica(method, Model(1, torch.bfloat16), torch.zeros(1))
    replica.replace_common(torch.tensor([1 + SMALL]))
    answer = make_change(method, [SMALL if method.streams else -SMALL])
    for fragment in (answer.fragment, make_change(method, [0.0]).fragment):
        own = replica.encode(fragment, answer.context)
        assert own.messages[0][0] == 0
        replica.merge(answer, own, is_late)
    replica.merge(answer, None, is_late)
    assert replica.local.read(slice(0, 1), torch.empty(1)) == replica.common == 1 + 4 * SMALL


def test_a_remainder_and_a_residual_each_count_as_a_copy():
    methods = [
        make_method(),
        make_method(outer_optimizer=Sgd()),
        make_method(outer_optimizer=Sgd(), uplink=Exchange(ErrorFeedback(Int4()))),
    ]
    for dtype, copies in ((torch.float32, [1, 2, 3]), (torch.bfloat16, [2, 3, 4])):
        assert [make_replica(each, Model(2, dtype), torch.zeros(2)).count_copies() for each in methods] == copies


@pytest.mark.parametrize("optimizer", [None, Sgd()], ids=str)
def test_the_common_model_moves_to_the_models_device_unless_it_is_offloaded(optimizer):
    model = Model()
    model.parameters = torch.empty(2, device="meta")
    replica = make_replica(make_method(outer_optimizer=optimizer), model, torch.zeros(2))
    for offload, device in ((True, "cpu"), (False, "meta")):
        replica.use_gpu(offload)
        assert replica.common.device.type == device
