import threading

import pytest
import torch

from quorate.core.errors import RunError
from quorate.serving.generation.batches import Batches
from quorate.tasks.language.generation import OneMachine, Sampling, generate_tokens
from quorate.tasks.language.model import Gpt


@pytest.fixture
def model():
    torch.manual_seed(0)
    made = Gpt(2, 16, 2, 32, 0.0).eval()
    for parameter in made.parameters():
        parameter.data *= 4  # else the likeliest token repeats the last one
    return made


class Counts(OneMachine):
    """Remembers how many texts shared each step."""

    def __init__(self, model):
        super().__init__(model)
        self.shared, self.begin = [], threading.Event()

    def logits(self, tokens, rows):
        assert self.begin.wait(60)
        self.shared.append(len(rows))
        return super().logits(tokens, rows)


@pytest.mark.integration
def test_texts_of_all_lengths_share_steps_and_are_what_each_would_be_alone(model):
    computer = Counts(model)
    batches = Batches(model, computer)
    asked = [([97], Sampling(40, temperature=0)), ([98] * 50, Sampling(9, seed=1)), ([], Sampling(20, seed=2))]
    tokens = [batches.generate(*each) for each in asked]
    computer.begin.set()
    assert [list(each) for each in tokens] == [list(generate_tokens(model, *each)) for each in asked]
    assert max(computer.shared) == 3
    batches.close()


def test_abandoned_request_stops_generating(model):
    computer = Counts(model)
    batches = Batches(model, computer)
    left = batches.generate([97], Sampling(1 << 30, temperature=0))
    computer.begin.set()
    next(left)
    del left
    list(batches.generate([98], Sampling(20, temperature=0)))
    assert computer.shared[-1] == 1
    batches.close()


@pytest.mark.integration
@pytest.mark.parametrize("bad", [([999], Sampling(5)), ([97], Sampling(5, min_p=2))])
def test_a_text_that_fails_in_a_shared_step_fails_alone(model, bad):
    computer = Counts(model)
    batches, asked = Batches(model, computer), ([97, 98], Sampling(40, seed=1))
    good, failing = batches.generate(*asked), batches.generate(*bad)
    computer.begin.set()
    with pytest.raises(RunError, match="the model failed"):
        list(failing)
    assert list(good) == list(generate_tokens(model, *asked))
    assert max(computer.shared) == 2
    batches.close()


def test_failed_request_does_not_affect_the_next_one(model):
    computer = OneMachine(model)
    batches, logits = Batches(model, computer), computer.logits
    computer.logits = lambda *_: 1 / 0
    with pytest.raises(RunError, match="division by zero"):
        list(batches.generate([97], Sampling(3)))
    computer.logits = logits
    assert len(list(batches.generate([97], Sampling(3)))) > 0
    batches.close()
