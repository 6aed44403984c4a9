"""Laws of the attacks by clients of federations; a new attack is tested automatically."""

from __future__ import annotations

import pytest
import torch

from quorate.attacks import is_client_attack
from quorate.core.trees import flatten, map_tree
from tests.attacks.lab import NAMES, examples
from tests.attacks.malicious_client import MALICIOUS, SIZE, federation
from tests.federated.algorithms.laws import law as of_algorithms

ATTACKS = [attack for name in NAMES for attack in examples(name) if is_client_attack(attack)]
of_attacks = pytest.mark.parametrize("attack", ATTACKS, ids=repr)


def test_client_attacks_are_discovered():
    assert {type(each).__name__ for each in ATTACKS} >= {"FewerSteps", "FreeRider", "Replay"}


@pytest.mark.slow
@of_algorithms
@of_attacks
def test_replies_have_the_form_of_honest_ones(attack, algorithm):
    attacked, honest = federation(attack, algorithm), federation(None, algorithm)
    for _ in range(2):
        forged, expected = attacked.round()[MALICIOUS], honest.round()[MALICIOUS]
        assert forged.numbers.keys() == expected.numbers.keys()
        for number in ("samples", "steps"):
            assert forged.numbers[number] == expected.numbers[number]
        assert forged.messages.keys() == expected.messages.keys()
        assert attacked.personal(MALICIOUS).isfinite().all()


@pytest.mark.integration
@of_attacks
def test_only_the_malicious_client_sends_another_update(attack):
    attacked, honest = federation(attack), federation(None)
    for round in range(2):
        pairs = list(zip(attacked.round(), honest.round(), strict=True))
        if round == 0:
            for forged, expected in pairs[:MALICIOUS]:
                assert torch.equal(*(each.message("update")[0] for each in (forged, expected)))
    forged, expected = pairs[MALICIOUS]
    assert not torch.equal(forged.message("update")[0], expected.message("update")[0])


@pytest.mark.integration
@of_attacks
def test_is_a_function_without_side_effects(attack):
    made = federation(attack)
    for _ in range(2):
        made.round()
    asked = made.asked(range(SIZE))
    before = [map_tree(torch.Tensor.clone, each.memory) for each in asked]
    sent = asked[0].request.tensors["parameters"][0].clone()
    first, again = (made.answers(asked)[MALICIOUS][1] for _ in range(2))
    assert torch.equal(first.message("update")[0], again.message("update")[0])
    assert first.numbers == again.numbers
    assert torch.equal(asked[0].request.tensors["parameters"][0], sent)
    for kept, each in zip(before, asked, strict=True):
        assert all(torch.equal(tensor, flatten(each.memory)[name]) for name, tensor in flatten(kept).items())


@pytest.mark.integration
@of_attacks
def test_an_attack_costs_less_than_honest_training(attack):
    attacked, honest = federation(attack), federation(None)
    for _ in range(2):
        attacked.round()
        honest.round()
    costs = [made.client.cost(made.asked([MALICIOUS])[0]) for made in (attacked, honest)]
    assert costs[0] <= costs[1] / 5
