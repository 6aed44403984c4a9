from __future__ import annotations

from collections import OrderedDict
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Data, Task, accuracy, logits, own_loss
from quorate.training.gradient import Objective
from quorate.training.metrics import evaluation
from quorate.training.metrics.joined_outputs import concatenate_outputs, on_cpu
from quorate.training.optimizer import Optimizer
from tests.tiny import train, training


class Output(OrderedDict):
    """What models of `transformers` return: a mapping with attributes."""

    def __getattr__(self, name):
        return self.get(name)


class Classifier(nn.Module):
    """Tells texts apart, and computes its loss, if it gets labels."""

    def __init__(self):
        super().__init__()
        self.tokens, self.head = nn.Embedding(9, 4), nn.Linear(4, 3)

    def forward(self, input_ids, attention_mask=None, labels=None):
        mask = attention_mask[..., None]
        logits = self.head((self.tokens(input_ids) * mask).sum(1) / mask.sum(1))
        loss = None if labels is None else functional.cross_entropy(logits, labels, label_smoothing=0.1)
        return Output(loss=loss, logits=logits, cache=object())


def collate(samples):
    ids = nn.utils.rnn.pad_sequence([ids for ids, _ in samples], batch_first=True)
    return {"input_ids": ids, "attention_mask": ids.sign(), "labels": torch.tensor([label for _, label in samples])}


def texts(n=12):
    return DataLoader([(torch.arange(1, 3 + i % 4) + i % 3, i % 3) for i in range(n)], collate_fn=collate)


def outputs(objective, data):
    return evaluation.outputs_on(objective, data.batches(evaluation.samples_at_once(objective, data)))


def test_a_model_computes_its_loss_itself_as_in_a_plain_script():
    made = training(Task(Classifier, own_loss, texts(), texts(), {"accuracy": accuracy}), size=1)
    ends, _ = train(synchronous_sgd, made, optimizer=Optimizer("sgd", {"lr": 0.5}), steps=4, batch=12)
    model = Classifier()
    for parameter, start in zip(model.parameters(), made.layout.views(made.initial()).values(), strict=True):
        parameter.data = start.clone()
    batch, optimizer = collate(list(texts().dataset)), torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(4):
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()
    for found, expected in zip(made.layout.views(ends[0]).values(), model.parameters(), strict=True):
        assert torch.equal(found, expected)
    measured, output = made.evaluate(ends[0]), model(**batch)
    assert measured["test_loss"] == pytest.approx(output.loss.item())
    assert measured["accuracy"] == accuracy(output.logits, batch["labels"])


def test_an_output_that_is_no_tensor_is_explained():
    made = training(Task(Classifier, functional.cross_entropy, texts(), texts()), size=1)
    with pytest.raises(QuorateError, match="returns a `Output`, but `cross_entropy` takes a tensor") as error:
        made.gradient(made.initial(), made.batch(0, 0, 4))
    assert '`loss = "output.loss"`' in str(error.value.hint)
    with pytest.raises(QuorateError, match="has no `loss`"):
        own_loss(torch.ones(2), None)


def test_a_model_may_return_logits_and_loss_in_a_tuple():
    class Own(nn.Linear):
        def forward(self, x, targets=None):
            y = super().forward(x)
            return y, None if targets is None else functional.cross_entropy(y, targets)

    data = Data(torch.eye(3), torch.arange(3))
    made = training(Task(lambda: Own(3, 3), own_loss, data, data, {"accuracy": accuracy}), size=1)
    assert made.evaluate(made.initial()).keys() == {"test_loss", "accuracy"}
    assert made.outputs(made.initial(), data.x).shape == (3, 3)


def test_an_output_may_be_an_object_that_is_no_mapping():
    found = on_cpu(SimpleNamespace(loss=torch.tensor(1.0), logits=torch.ones(2, 3), name="own"))
    both = concatenate_outputs(
        [found, on_cpu(SimpleNamespace(loss=torch.tensor(4.0), logits=torch.ones(1, 3), name="own"))], [2, 1]
    )
    assert (float(own_loss(both, None)), logits(both).shape) == (2.0, (3, 3))


def test_answers_to_questions_have_two_targets():
    class Finder(nn.Linear):
        def forward(self, x, start_positions=None, end_positions=None):
            y = super().forward(x)
            targets = (start_positions, end_positions)
            return Output(start_logits=y, loss=sum(functional.cross_entropy(y, each) for each in targets))

    samples = [{"x": torch.eye(3)[i], "start_positions": i, "end_positions": (i + 1) % 3} for i in range(3)]
    made = training(Task(lambda: Finder(3, 3), own_loss, samples, samples), size=1)
    loss, _ = made.gradient(made.initial(), made.batch(0, 0, "full"))
    assert made.evaluate(made.initial())["test_loss"] == pytest.approx(loss)


def test_large_outputs_are_evaluated_in_small_batches(monkeypatch):
    seen, data = [], Data(torch.randn(20, 2), torch.zeros(20, dtype=torch.int64))

    class Wide(nn.Linear):
        def forward(self, x):
            seen.append(len(x))
            return super().forward(x)

    objective = Objective(Wide(2, 8), functional.cross_entropy, 0.0)
    ((whole, y),) = outputs(objective, data)
    monkeypatch.setattr(evaluation, "_OF_BATCH", 6 * 8 * 4)
    monkeypatch.setattr(evaluation, "_OF_ALL", 12 * 8 * 4)
    seen.clear()
    pieces = list(outputs(objective, data))
    assert seen == [1, 6, 6, 6, 2]
    assert len(pieces) > 1
    torch.testing.assert_close(torch.cat([output for output, _ in pieces]), whole)
    assert len(y) == 20


def test_cached_batches_are_not_reused_for_another_batch_size():
    test = Task(Classifier, own_loss, texts(), texts()).test
    assert len(next(iter(test.batches(2)))[1]) == 2
    assert [len(y) for _, y in test.batches(256)] == [12]
    assert len(test.take(torch.arange(3), Rand(0))[1]) == 3


class Sampling(nn.Linear):
    """Draws noise in evaluation mode too, as a variational autoencoder does."""

    def forward(self, x):
        return super().forward(x) + torch.randn(len(x), 1)


def compute_noisy_loss(output, y):
    return (output + torch.randn_like(output) - y).square().mean()


@pytest.mark.parametrize("rows", [500, 3 * evaluation.MOST_SAMPLES])
def test_equal_weights_get_equal_metrics_although_model_and_loss_draw_random_numbers(rows):
    data = Data(torch.zeros(rows, 1), torch.zeros(rows, 1))
    losses = set()
    for seed in range(2):
        made = training(Task(lambda: Sampling(1, 1), compute_noisy_loss, data, data), size=1, seed=seed)
        before = torch.manual_seed(seed).get_state()
        losses.add(made.evaluate(torch.zeros(2))["test_loss"])
        assert torch.get_rng_state().equal(before)
    (loss,) = losses
    assert loss == pytest.approx(2, rel=0.2)  # the variance of two independent draws


def test_each_batch_of_an_evaluation_gets_other_random_numbers():
    batch = (torch.zeros(4, 1), torch.zeros(4, 1))
    ((output, _),) = evaluation.outputs_on(Objective(Sampling(1, 1), compute_noisy_loss, 0.0), [batch, batch])
    assert len(output.unique()) == 8
