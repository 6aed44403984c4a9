"""The sum of the people's clipped gradients, against a plain loop over them; and the losses that have none."""

from __future__ import annotations

import copy
import pickle
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.checkpoint import checkpoint
from torch.utils.data import Subset, TensorDataset, default_collate

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.privacy.gradients.clipped_sum import ClippedSum
from tests.loops.privacy.sums import clip_by_loop, take_sum, take_sums

ROWS = 6
WEIGHTS = torch.tensor([0.2, 1.0, 5.0])
assert_close = partial(torch.testing.assert_close, rtol=1e-3, atol=1e-4)


class Model(nn.Module):
    """Has some layers, and a function of itself and of its input as its forward pass."""

    def __init__(self, function, **layers):
        super().__init__()
        self.function = function
        for name, layer in layers.items():
            setattr(self, name, layer)

    def forward(self, *inputs):
        return self.function(self, *inputs)


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return -0.5 * gradient


def add_in_place(m, x):
    images = x.view(-1, 1, 2, 2)
    out = m.norm(m.convolution(images))
    out += images
    return m.head(out.relu_().flatten(1))


def change_output_in_place(m, x):
    hidden = m.first(x.view(-1, 2, 2))
    hidden[:, 0] *= 3
    return m.head(hidden.flatten(1))


def attend(m, x):
    query = m.layer(x[..., None]).unflatten(2, (2, 3)).transpose(1, 2)
    key = query[:, :1].flip(2)
    own = functional.scaled_dot_product_attention(query, key, key, (x >= x[:, :1])[:, None, None], enable_gqa=True)
    return (own + functional.scaled_dot_product_attention(query, query, value=query, attn_mask=m.bias)).sum((1, 2))


def to_codes(x):
    return (x * 3).long().abs().clamp(max=4)


def tie():
    table = nn.Embedding(5, 3)
    return Model(lambda m, x: functional.linear(m.table(to_codes(x)).mean(1), m.table.weight)[:, :3], table=table)


def of_codes(table):
    return Model(
        lambda m, x: m.head(m.table(to_codes(x)).reshape(len(x), -1, 2).sum(1)), table=table, head=nn.Linear(2, 3)
    )


MODELS = {
    "in place": lambda: nn.Sequential(nn.Linear(4, 5), nn.ReLU(True), nn.LayerNorm(5, bias=False), nn.Linear(5, 3)),
    "output in place": lambda: Model(change_output_in_place, first=nn.Linear(2, 3), head=nn.Linear(6, 3)),
    "wide sequence": lambda: Model(
        lambda m, x: m.layer(x.view(-1, 2, 2).repeat(1, 1, 8)).sum(1), layer=nn.Linear(16, 9)
    ),
    "own parameter": lambda: Model(lambda m, x: x @ m.matrix, matrix=nn.Parameter(torch.randn(4, 3))),
    "residual": lambda: Model(
        add_in_place,
        convolution=nn.Conv2d(1, 2, 3, padding=1, padding_mode="reflect"),
        norm=nn.GroupNorm(1, 2),
        head=nn.Linear(8, 3),
    ),
    "groups": lambda: nn.Sequential(nn.Unflatten(1, (2, 2)), nn.Conv1d(2, 4, 2, 2, 1, groups=2), nn.Flatten()),
    "padding": lambda: of_codes(nn.Embedding(5, 2, padding_idx=0)),
    "sparse": lambda: of_codes(nn.Embedding(5, 2, sparse=True)),
    "bag": lambda: of_codes(nn.EmbeddingBag(5, 2)),
    "tied": tie,
    "twice": lambda: Model(lambda m, x: m.layer(m.layer(x).tanh()), layer=nn.Linear(4, 4)),
    "positions": lambda: Model(
        lambda m, x: (x[..., None] + m.places(torch.arange(4))).tanh().sum(1), places=nn.Embedding(4, 3)
    ),
    "LSTM": lambda: Model(lambda m, x: m.lstm(x.view(-1, 2, 2).transpose(0, 1))[0][-1], lstm=nn.LSTM(2, 3)),
    "attention": lambda: Model(
        lambda m, x: m.layer(x.view(-1, 2, 2).repeat(1, 1, 2)).mean(1),
        layer=nn.TransformerEncoderLayer(4, 2, 8, dropout=0.0, batch_first=True),
    ),
    "masked attention": lambda: Model(attend, layer=nn.Linear(1, 6), bias=nn.Parameter(torch.randn(1, 1, 4, 4))),
    "branch": lambda: Model(
        lambda m, x: m.layer(x if (x > -1).all() else x * (x > -1) + x * (x <= -1)), layer=nn.Linear(4, 3)
    ),
    "function": lambda: Model(lambda m, x: functional.linear(x, Reverse.apply(m.layer.weight)), layer=nn.Linear(4, 3)),
    "checkpoint": lambda: Model(lambda m, x: checkpoint(m.layer, x, use_reentrant=False), layer=nn.Linear(4, 3)),
    "frozen statistics": lambda: nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)).eval(),
    "stored output": lambda: Model(lambda m, x: setattr(m, "last", m.layer(x)) or m.last, layer=nn.Linear(4, 3)),
}


def classify(model, batch, step):
    return functional.cross_entropy(model(batch[0]), batch[1])


def change_batch(m, x, y):
    x.mul_(2)
    target = torch.zeros(len(x), 3)
    target[torch.arange(x.shape[0]), y] = 1
    assert not x.isnan().any()
    loss = (m(x) - target).square().sum()
    loss /= len(y)
    return loss


LOSSES = {
    "module of each step": lambda m, x, y: nn.CrossEntropyLoss(label_smoothing=0.1)(m(x), y),
    "own module of each step": lambda m, x, y: Model(classify_outputs)(m(x), y),
    "negated": lambda m, x, y: -m(x).log_softmax(1).gather(1, y[:, None]).mean(),
    "two means": lambda m, x, y: functional.cross_entropy(m(x), y) + 0.3 * m(x).square().mean(),
    "penalty": lambda m, x, y: functional.cross_entropy(m(x), y) + sum(each.square().sum() for each in m.parameters()),
    "own mask": lambda m, x, y: (m(x)[:, 0].square() * (y + 1)).sum() / (y + 1).sum(),
    "sizes": lambda m, x, y: m(x.view(x.size(0), -1)).square().sum() / (3 * len(x)) + m(x).sum() / y.shape[0],
    "changed batch": change_batch,
    "other passes": lambda m, x, y: [m(x).argmax(1), functional.cross_entropy(m(x), y)][1],
    "survival": lambda m, x, y: quorate.survival_loss(m(x), x[:, 0].abs(), y > 0, [0.5, 1]),
    "adversarial": lambda m, x, y: functional.cross_entropy(
        m(x + torch.autograd.grad(functional.cross_entropy(m(x.requires_grad_()), y), x)[0].sign()), y
    ),
}


def classify_outputs(module, outputs, y):
    return functional.cross_entropy(outputs, y)


def on_batch(loss):
    return lambda model, batch, step: loss(model, *batch)


def make_rows():
    torch.manual_seed(0)
    return list(zip(torch.randn(ROWS, 4), torch.arange(ROWS) % 3, strict=True))


@pytest.mark.promise
@pytest.mark.parametrize("name", MODELS)
def test_the_sum_of_any_model_is_that_of_a_loop_over_single_rows(name):
    rows = make_rows()
    model = MODELS[name]()
    twin = copy.deepcopy(model)
    for max_norm in (0.1, 100.0):
        found = take_sum(model, classify, rows, steps=2, max_norm=max_norm)
        assert_close(found, clip_by_loop(twin, classify, rows, max_norm=max_norm))


@pytest.mark.promise
@pytest.mark.parametrize("name", LOSSES)
def test_the_sum_of_any_loss_is_that_of_a_loop_over_single_rows(name):
    rows = make_rows()
    model = MODELS["in place"]()
    loss = on_batch(LOSSES[name])
    assert_close(take_sum(model, loss, rows, steps=2, max_norm=2.0), clip_by_loop(model, loss, rows, max_norm=2.0))


def test_a_constant_factor_of_the_loss_changes_nothing():
    rows = make_rows()
    model = nn.Linear(4, 3)
    found = take_sum(model, lambda m, batch, step: 3 * classify(m, batch, step) / (8 - step), rows, steps=2)
    assert_close(found, clip_by_loop(model, classify, rows))


def test_a_loss_that_fails_for_one_row_gets_it_twice():
    rows = make_rows()
    model = nn.Linear(4, 1)
    loss = on_batch(lambda m, x, y: functional.binary_cross_entropy_with_logits(m(x).squeeze(), (y > 0).float()))
    assert_close(take_sum(model, loss, rows, steps=2), clip_by_loop(model, loss, rows, copies=2))


def test_a_second_loss_in_an_attribute_counts():
    rows = make_rows()
    model = Model(lambda m, x: setattr(m, "size", m.layer(x).square().mean()) or m.layer(x), layer=nn.Linear(4, 3))
    loss = on_batch(lambda m, x, y: functional.cross_entropy(m(x), y) + m.size)
    assert_close(take_sum(model, loss, rows, steps=2), clip_by_loop(model, loss, rows))


@pytest.mark.parametrize("collate", [None, lambda rows: default_collate(sorted(rows, key=lambda row: int(row[1])))])
def test_a_person_has_the_clipped_mean_of_their_rows(collate):
    rows = make_rows()
    model = MODELS["in place"]()
    people = [0, 1, 0, 2, 0, 1]
    assert_close(take_sum(model, classify, rows, collate, people), clip_by_loop(model, classify, rows, None, people))


@pytest.mark.parametrize("people", [None, [0, 1, 0, 2, 1]])
def test_a_subset_of_a_tensor_dataset_gives_the_sum_of_its_rows(people):
    def compute_loss(model, batch, step):
        return functional.cross_entropy(model(batch[0].mul_(2)), batch[1])

    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    whole = TensorDataset(torch.randn(9, 4), torch.arange(9) % 3)
    rows = Subset(Subset(whole, torch.tensor([8, 1, -2, 3, 0, 5])), [5, 0, 2, 1, 4])
    expected = clip_by_loop(model, compute_loss, list(rows), people=people)
    assert_close(take_sum(model, compute_loss, rows, people=people, steps=2), expected)


def test_a_row_with_nan_counts_as_zero():
    rows = make_rows()
    rows[2][0][0] = torch.nan
    model = nn.Linear(4, 3)
    assert_close(take_sum(model, classify, rows), clip_by_loop(model, classify, rows[:2] + rows[3:]))


def pad(rows):
    series, labels = zip(*rows, strict=True)
    return pad_sequence(series, batch_first=True), [len(each) for each in series], torch.tensor(labels)


def make_series():
    torch.manual_seed(0)
    return [(torch.randn(2 + each % 3, 2), each % 3) for each in range(ROWS)]


SERIES = {
    "packed": lambda m, x, lengths: m.gru(pack_padded_sequence(x, lengths, True, enforce_sorted=False))[1][0],
    "masked": lambda m, x, lengths: (
        m.gru(x)[0] * (torch.arange(x.shape[1]) < torch.tensor(lengths)[:, None])[..., None]
    ).sum(1),
}


@pytest.mark.parametrize("name", SERIES)
@pytest.mark.parametrize("is_in_model", [True, False])
def test_series_of_different_lengths_have_their_own_gradients(name, is_in_model):
    model = Model(SERIES[name], gru=nn.GRU(2, 3, batch_first=True))
    loss = on_batch(lambda m, x, n, y: functional.cross_entropy(m(x, n) if is_in_model else SERIES[name](m, x, n), y))
    assert_close(take_sum(model, loss, make_series(), pad, steps=2), clip_by_loop(model, loss, make_series(), pad))


@pytest.mark.integration
def test_a_loaders_processes_collate_each_person():
    model = Model(SERIES["masked"], gru=nn.GRU(2, 3, batch_first=True))
    loss = on_batch(lambda m, x, n, y: functional.cross_entropy(m(x, n), y))
    found = take_sum(model, loss, make_series(), pad, steps=2, num_workers=1, multiprocessing_context="fork")
    assert_close(found, clip_by_loop(model, loss, make_series(), pad))


@pytest.mark.integration
def test_a_language_model_with_lora_and_padding_has_each_texts_gradient():
    from peft import LoraConfig, get_peft_model
    from transformers import LlamaConfig, LlamaForCausalLM

    def collate(texts):
        tokens = pad_sequence(texts, batch_first=True)
        return {
            "input_ids": tokens,
            "attention_mask": (tokens > 0).long(),
            "labels": tokens.masked_fill(tokens == 0, -100),
        }

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    adapters = LoraConfig(r=2, target_modules=["q_proj", "v_proj"], init_lora_weights=False)
    model = get_peft_model(LlamaForCausalLM(LlamaConfig(vocab_size=20, **sizes)), adapters)
    texts = [torch.randint(1, 20, (3 + each % 2,)) for each in range(ROWS)]
    found = take_sum(model, lambda m, batch, _: m(**batch).loss, texts, collate, steps=2, max_norm=0.01)
    expected = clip_by_loop(model, lambda m, batch, _: m(**batch).loss, texts, collate, max_norm=0.01)
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-6)


def test_dropout_differs_between_rows_and_does_not_follow_the_scripts_seed():
    rows = [(torch.ones(200),)] * 50
    model = nn.Sequential(nn.Dropout(0.5), nn.Linear(200, 1, bias=False))
    sums = []
    for _ in range(2):
        torch.manual_seed(0)
        sums.append(take_sum(model, on_batch(lambda m, x: m(x).mean()), rows, steps=2, max_norm=100.0))
    assert float(sums[0].mean()) == pytest.approx(50, abs=3)
    assert float(sums[0].std()) == pytest.approx(50**0.5, rel=0.3)
    assert not sums[0].equal(sums[1])


def test_mixed_precision_gives_about_the_same_sum():
    def loss(model, batch, step):
        with torch.autocast("cpu", torch.bfloat16):
            return classify(model, batch, step)

    model = MODELS["in place"]()
    torch.testing.assert_close(
        take_sum(model, loss, make_rows(), steps=2), clip_by_loop(model, loss, make_rows()), rtol=0.05, atol=0.02
    )


WEIGHTED = {
    "mean": (lambda z, y: functional.cross_entropy(z, y, WEIGHTS), WEIGHTS * (1 / WEIGHTS).mean()),
    "terms": (lambda z, y: functional.cross_entropy(z, y, WEIGHTS, reduction="none").mean(), WEIGHTS),
    "binary": (
        lambda z, y: nn.BCEWithLogitsLoss(pos_weight=torch.tensor(7.0))(z[:, 0], (y == 2).float()),
        torch.tensor([1.0, 1.0, 7.0]),
    ),
}


@pytest.mark.parametrize("name", WEIGHTED)
@pytest.mark.parametrize("max_norm", [0.1, 100.0])
def test_class_weights_apply_after_the_clipping(name, max_norm):
    rows = make_rows()
    model = nn.Linear(4, 3)
    loss, weights = WEIGHTED[name]
    plain = classify
    if name == "binary":
        plain = on_batch(lambda m, x, y: functional.binary_cross_entropy_with_logits(m(x)[:, 0], (y == 2).float()))
    ((found, scale),) = take_sums(model, on_batch(lambda m, x, y: loss(m(x), y)), rows, max_norm=max_norm)
    expected = sum(weights[row[1]] * clip_by_loop(model, plain, [row], max_norm=max_norm) for row in rows)
    assert scale == pytest.approx(float(weights.max()))
    assert_close(found * scale, expected)


SMALL = WEIGHTS / WEIGHTS.max()
OWN_PRODUCTS = {
    "terms": lambda z, y, w: (functional.cross_entropy(z, y, reduction="none") * w[y]).mean(),
    "module": lambda z, y, w: (w.gather(0, y) * nn.CrossEntropyLoss(reduction="none")(z, y)).sum() / len(y),
    "by hand": lambda z, y, w: -(z.log_softmax(1)[torch.arange(len(y)), y] * w[y]).mean(),
    "binary": lambda z, y, w: functional.binary_cross_entropy_with_logits(z[:, 0], (y == 2).float(), w[y]),
}


@pytest.mark.parametrize("name", OWN_PRODUCTS)
@pytest.mark.parametrize("kind", ["in place", "LSTM"])
def test_weights_that_the_script_multiplies_in_apply_after_the_clipping_or_are_refused(name, kind):
    rows = make_rows()
    model = MODELS[kind]()

    def weigh(weights):
        return on_batch(lambda m, x, y: OWN_PRODUCTS[name](m(x), y, weights))

    expected = sum(SMALL[row[1]] * clip_by_loop(model, weigh(torch.ones(3)), [row], max_norm=0.1) for row in rows)
    assert_close(take_sum(model, weigh(SMALL), rows, max_norm=0.1), expected)
    with pytest.raises(QuorateError, match="weights above 1"):
        take_sum(model, weigh(WEIGHTS), rows)


def test_a_division_by_own_weights_is_refused_but_not_one_by_a_mask():
    def weigh(weights):
        def loss(m, x, y):
            terms = functional.cross_entropy(m(x), y, reduction="none") * weights[y]
            return terms.sum() / weights[y].sum().clamp(min=0.01)

        return on_batch(loss)

    rows = make_rows()
    model = nn.Linear(4, 3)
    masked = weigh(torch.tensor([0.0, 1.0, 1.0]))
    assert_close(take_sum(model, masked, rows), clip_by_loop(model, masked, rows))
    with pytest.raises(QuorateError, match="sum of their weights"):
        take_sum(model, weigh(SMALL), rows)


def test_no_number_from_a_list_reaches_a_sum_unless_other_people_give_it_too():
    rows = [(x, y, f"text{number}") for number, (x, y) in enumerate(make_rows())]
    model = nn.Linear(4, 3)
    first, second = (total for total, _ in take_sums(model, classify, rows, steps=2))
    assert not first.any()
    assert_close(second, clip_by_loop(model, classify, rows))
    sums = take_sums(model, on_batch(lambda m, x, y, texts: m(x * int(max(texts)[-1])).mean()), rows, steps=2)
    assert not next(sums)[0].any()
    with pytest.raises(QuorateError, match="differs from that of the first step"):
        next(sums)


LAST = {}
SEEN = np.zeros(3)


class Memory:
    last = 0.0


def swap_entry(new):
    old, LAST["x"] = LAST.get("x", 0.0), new
    return old


def swap_attribute(new):
    old, Memory.last = Memory.last, new
    return old


def swap_element(new):
    old, SEEN[1] = float(SEEN[1]), new
    return old


@pytest.mark.promise
@pytest.mark.parametrize("swap", [swap_entry, swap_attribute, swap_element])
@pytest.mark.parametrize("place", ["model", "collate"])
def test_a_global_state_that_only_some_rows_use_carries_nothing_between_them(swap, place):
    def shift(x, y):
        # The first person, whom the sentinel repeats, has the class 0.
        return x + swap(float(x.numpy().sum())) if ((y > 0).all() and len(y) == 1) or len(y) == ROWS else x

    def collate(rows):
        x, y = default_collate(rows)
        return shift(x, y), y

    rows = make_rows()
    swap(0.0)
    model = Model(lambda m, x, y: m.layer(shift(x, y) if place == "model" else x), layer=nn.Linear(4, 3))
    loss = on_batch(lambda m, x, y: functional.cross_entropy(m(x, y), y))
    expected = clip_by_loop(model.layer, classify, rows)
    with mock.patch.object(ClippedSum, "_compare"):  # which may refuse this, too, but the bound must not need it
        assert_close(take_sum(model, loss, rows, collate if place == "collate" else None), expected)


def twice(m, x, y, step):
    functional.cross_entropy(m(x), y).backward()
    return functional.cross_entropy(m(x), y)


def with_hook(m, x, y, step):
    outputs = m(x)
    outputs.register_hook(lambda gradient: gradient * x.mean())
    return outputs.mean()


def stored(m, x, y, step):
    m.mean = x.mean()
    return functional.cross_entropy(m(x), y)


OTHER_ROWS = "no mean of their own losses"
REFUSED = {
    "Cox": (lambda m, x, y, _: ((m(x)[:, 0].logcumsumexp(0) - m(x)[:, 0]) * (y == 2)).mean(), OTHER_ROWS),
    "frozen keys": (lambda m, x, y, _: functional.cross_entropy(m(x) @ x[:, :3].T, torch.arange(len(x))), OTHER_ROWS),
    "batch statistics": (lambda m, x, y, _: functional.cross_entropy(m(x - x.mean(0)), y), OTHER_ROWS),
    "mixup": (lambda m, x, y, _: functional.cross_entropy(m(x + x[torch.randperm(len(x))]), y), OTHER_ROWS),
    "root": (lambda m, x, y, _: m(x).square().mean().sqrt(), OTHER_ROWS),
    "plain sum": (lambda m, x, y, _: m(x).square().sum(), "plain sum"),
    "read": (lambda m, x, y, _: functional.cross_entropy(m(x / x.max().item()), y), "`item` at test_clipped_sum.py"),
    "NumPy": (lambda m, x, y, _: m(x * torch.tensor(np.std(x.numpy()))).mean(), "into Python"),
    "branch": (lambda m, x, y, _: m(x if (y == 2).any() else -x).mean(), "into Python"),
    "late": (lambda m, x, y, step: m(x - x.mean(0) * step).mean(), "differs from that of the first step"),
    "stored": (stored, "stored a value of the batch"),
    "personal head": (lambda m, x, y, _: functional.cross_entropy(nn.Linear(3, 3)(m(x)), y), "no personal layer"),
    "fixed size": (lambda m, x, y, _: m(x.view(ROWS, 4)).mean(), "the loss fails in `view` at test_clipped_sum.py"),
    "function": (lambda m, x, y, _: Reverse.apply(m(x)).mean(), "`autograd.Function` outside the model"),
    "hook": (with_hook, "can't run the hook"),
    "no batch": (lambda m, x, y, _: m(torch.ones(4)).mean(), "tensors of 0 batches"),
    "two passes": (twice, "one call of `backward"),
}


@pytest.mark.promise
@pytest.mark.parametrize("name", REFUSED)
def test_a_loss_that_needs_other_rows_is_refused(name):
    loss, problem = REFUSED[name]
    rows = make_rows()
    with pytest.raises(QuorateError, match=problem):
        take_sum(nn.Linear(4, 3), lambda m, batch, step: loss(m, *batch, step), rows, steps=2)


def remember(m, x):
    centre, m.centre = getattr(m, "centre", 0), x.mean(0)
    return m.layer(x - centre)


STATEFUL = {
    "a BatchNorm1d": lambda: nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)),
    "changes parameters": lambda: of_codes(nn.Embedding(5, 2, max_norm=0.1)),
    "Model.centre": lambda: Model(remember, layer=nn.Linear(4, 3)),
}


@pytest.mark.promise
@pytest.mark.parametrize("problem", STATEFUL)
def test_a_model_that_keeps_something_of_its_batches_is_refused(problem):
    with pytest.raises(QuorateError, match=problem):
        take_sum(STATEFUL[problem](), classify, make_rows())


@pytest.mark.parametrize("place", [20, 32])
def test_a_cox_loss_with_one_event_among_many_rows_is_refused(place):
    rows = [(x, torch.tensor(float(number == place))) for number, x in enumerate(torch.randn(33, 4))]
    loss = on_batch(lambda m, x, events: ((m(x)[:, 0].logsumexp(0) - m(x)[:, 0]) * events).mean())
    with pytest.raises(QuorateError, match=OTHER_ROWS):
        take_sum(nn.Linear(4, 1), loss, rows)


def test_padding_that_reaches_the_loss_is_refused():
    loss = on_batch(lambda m, x, n, y: functional.cross_entropy(m(x).tanh().mean(1), y))
    with pytest.raises(QuorateError, match="padding that is not masked"):
        take_sum(nn.Linear(2, 3), loss, make_series(), pad)


def test_a_declared_schedule_of_the_loss_is_followed():
    rows = make_rows()
    model = nn.Linear(4, 3)

    def loss(m, batch, step):
        return classify(m, batch, step) + 0.1 * step * m(batch[0]).square().mean()

    assert_close(take_sum(model, loss, rows, steps=3, may_change=True), clip_by_loop(model, loss, rows, step=2))


def test_a_scripts_counts_are_plain_numbers_when_they_are_saved():
    counts = []
    take_sum(nn.Linear(4, 3), lambda m, b, s: counts.append(len(b[0]) + 1) or classify(m, b, s), make_rows())
    assert pickle.dumps(counts[0] + 0) == pickle.dumps(ROWS + 1)
    assert type(copy.deepcopy(counts)[0]) is int


def test_the_survival_loss_is_the_likelihood_of_poisson_counts_in_the_intervals():
    times = torch.tensor([0.5, 1.0, 1.5, 4.0])
    events = torch.tensor([1, 1, 0, 1])
    exposures = torch.tensor([[0.5, 0, 0], [1, 0, 0], [1, 0.5, 0], [1, 1, 2]])
    counts = torch.tensor([[1.0, 0, 0], [1, 0, 0], [0, 0, 0], [0, 0, 1]])
    log_hazards = torch.randn(4, 3, generator=torch.Generator().manual_seed(0))
    likelihood = torch.distributions.Poisson(exposures * log_hazards.exp()).log_prob(counts) - counts.xlogy(exposures)
    assert_close(quorate.survival_loss(log_hazards, times, events, [1, 2]), -likelihood.sum(1).mean())
    with pytest.raises(QuorateError, match="3 intervals need"):
        quorate.survival_loss(log_hazards[:, :2], times, events, [1, 2])
