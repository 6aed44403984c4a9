from __future__ import annotations

import json
import math
import random
from functools import partial

import pytest
import torch
from torch import nn

from quorate.core.errors import DataError, QuorateError
from quorate.loops.federation.audits.periods import Claim, commit, describe_case
from quorate.loops.federation.questions import write_bytes
from quorate.programs.rounds.messages import (
    InvalidMessage,
    Report,
)
from tests.loops.federation.audits.parts import SETTINGS, descend, make_loop, make_trainee, to_lists
from tests.loops.federation.masks.parts import (
    CONTEXT,
    make_fragment,
    make_update,
)


def test_a_claim_needs_a_step_and_a_possible_number_of_threads():
    def read(**changes):
        fields = {"model": "aa", "steps": [0], "before": "", "after": "bb", "threads": 1} | changes
        return Claim.read({"claim": write_bytes(json.dumps(fields).encode())})

    assert read().steps == (0,)
    for each in ({"steps": []}, {"threads": 0}, {"threads": 1025}, {"after": "xy"}, {"more": 1}):
        with pytest.raises(InvalidMessage, match="damaged claim"):
            read(**each)


def test_a_commitment_depends_on_state_and_salt():
    assert len({commit({"0/sum": torch.tensor([value])}, salt) for value in (1, 2) for salt in (b"a", b"b")}) == 4


def test_a_signature_covers_all_but_what_is_added_after_packing():
    one = torch.ones(1)
    case = partial(describe_case, worker=1, settings=SETTINGS, update=make_update(), upload={"a": (one, one), "b": ()})
    sent = make_update(fragments=(0,), report=Report(steps=1, seconds=1, waited=0))
    assert case() == case(update=sent, upload={"b": (), "a": (one, one)})
    assert case() not in {
        case(worker=2),
        case(settings=SETTINGS.model_copy(update={"tolerance": 0.5})),
        case(update=make_update(speed=0.5)),
        case(upload={"a": (one, -one), "b": ()}),
        case(upload={"a": (one, one), "c": ()}),
    }


def test_a_period_begins_with_copies_of_the_given_model_and_state_only():
    loop = make_loop()
    trainee = make_trainee(loop)
    trainee.take_step(0, 1, 0)
    state = {"1/momentum_buffer": torch.tensor([6.0])}
    trainee.begin({"parameters": torch.tensor([1.0, 2.0])}, state)
    assert loop.model[0].grad is None
    before = trainee.read_optimizer()
    trainee.take_step(1, 1, 0)
    assert to_lists(before) == to_lists(state) == {"1/momentum_buffer": [6]}
    assert to_lists(trainee.read_optimizer()) == {"0/momentum_buffer": [3], "1/momentum_buffer": [7]}
    assert trainee.parts.read()["parameters"].tolist() == [-2, -5]
    assert [each.tolist() for (each,) in trainee.encode(make_fragment(0, 1, 2), CONTEXT).messages] == [[3], [7]]


def test_rounding_the_common_model_to_bfloat16_is_no_change():
    trainee = make_trainee(make_loop(dtype=torch.bfloat16))
    trainee.begin({"parameters": torch.tensor([1.001, 2.001])}, {})
    assert trainee.encode(make_fragment(0, 2), CONTEXT).messages[0][0].tolist() == [0, 0]


def test_only_a_new_adagrad_has_a_state():
    trainee = make_trainee(make_loop(optimizer=partial(torch.optim.Adagrad, initial_accumulator_value=2)))
    assert to_lists(trainee.new_state) == {"0/step": 0, "0/sum": [2], "1/step": 0, "1/sum": [2]}
    used = make_loop()
    descend(used.model, used.optimizer, torch.zeros(1), None)
    assert make_trainee(used).new_state == {}


def test_batch_and_random_numbers_follow_from_step_worker_and_seed():
    trainee = make_trainee(make_loop(lambda model, _, x, y: (str(x.tolist()), random.random(), torch.rand(()).item())))
    before = torch.get_rng_state()
    results = [trainee.take_step(*each) for each in [(0, 1, 2), (1, 1, 2), (0, 2, 2), (0, 1, 3)]]
    assert trainee.take_step(0, 1, 2) == results[0]
    assert len(set().union(*results)) == 12
    assert torch.get_rng_state().equal(before)


def test_a_step_restores_each_modules_first_mode():
    loop = make_loop(lambda model, *_: [each.training for each in model.modules()])
    loop.model.frozen = nn.Dropout().eval()
    trainee = make_trainee(loop)
    for mode in (False, True):
        loop.model.train(mode)
        assert trainee.take_step(0, 1, 0) == [True, False]


@pytest.mark.parametrize(("steps", "shifts"), [(8, [1, 3, 1, 4]), (1, [4, 5])])
def test_repeated_steps_may_differ_by_the_tolerance(steps, shifts):
    remaining = iter(2 * shifts)
    trainee = make_trainee(make_loop(lambda model, *_: model[0].data.add_(next(remaining)), steps=steps))
    trainee.require_repeatable(0.25)  # the changes are 4 and 5
    assert trainee.parts.read()["parameters"].tolist() == [10, 20]
    with pytest.raises(QuorateError, match="same two steps"):
        trainee.require_repeatable(0.24)


def test_infinite_weights_are_not_repeatable():
    with pytest.raises(QuorateError, match="infinite weights"):
        make_trainee(make_loop(lambda model, *_: model[0].data.fill_(math.inf))).require_repeatable(0.5)


def test_a_state_that_is_no_tensor_is_refused_before_training():
    loop = make_loop(lambda model, optimizer, *_: optimizer.state[model[0]].update(unused=None, count=1))
    with pytest.raises(QuorateError, match="`count` is no tensor"):
        make_trainee(loop).require_repeatable(0)


def test_samples_with_a_generator_of_their_own_are_refused():
    own = random.Random(0)
    loader = torch.utils.data.DataLoader(range(4), collate_fn=lambda _: (torch.tensor([own.random()]), torch.zeros(1)))
    with pytest.raises(DataError, match="read again"):
        make_trainee(make_loop(data=loader)).require_repeatable(0)
