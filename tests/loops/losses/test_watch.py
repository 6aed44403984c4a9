"""The loss of a step, as it is seen around a script's backward passes."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.losses.watch import LossWatch

WORDS = 7
LENGTHS = torch.tensor([6, 5, 1, 2, 0, 0, 3, 1])
TOKENS = 18
TEXTS = torch.randint(WORDS, (8, 6), generator=torch.Generator().manual_seed(0))
TARGETS = TEXTS.flip(1).masked_fill(torch.arange(6) >= LENGTHS[:, None], -100)


@pytest.fixture
def model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(WORDS, 4), nn.Linear(4, WORDS))


@pytest.fixture
def start():
    with ExitStack() as stack:

        def start(model, *parts):
            optimizers = [torch.optim.SGD(each.parameters(), 0.1) for each in parts or [model]]
            return LossWatch(model, optimizers, len(TEXTS), lambda: True, stack)

        yield start


def compute_loss(model, rows=slice(None), **settings):
    return functional.cross_entropy(model(TEXTS[rows]).flatten(0, 1), TARGETS[rows].flatten(), **settings)


def penalise(model):
    return 0.1 * model[1].weight.square().sum()


def take_gradient(model):
    gradient = torch.cat([each.grad.flatten() for each in model.parameters()])
    model.zero_grad()
    return gradient


ACCUMULATIONS = {
    "equal factors": lambda model, rows: compute_loss(model, rows) / 4,
    "own factors": lambda model, rows: compute_loss(model, rows) * (LENGTHS[rows].sum() / TOKENS),
    "trainer": lambda model, rows: compute_loss(model, rows, reduction="sum") / torch.tensor(TOKENS),
}


@pytest.mark.parametrize("name", ACCUMULATIONS)
@pytest.mark.parametrize("firsts", [(0, 2, 4, 6), (4, 6, 2, 0)], ids=["longest first", "padding first"])
def test_micro_batches_give_the_gradient_of_their_joined_batch(model, start, name, firsts):
    (compute_loss(model) + penalise(model)).backward()
    expected = take_gradient(model)
    watch = start(model)
    for first in firsts:
        ACCUMULATIONS[name](model, slice(first, first + 2)).backward()
    penalise(model).backward()
    loss = watch.take(0)
    assert loss.density == TOKENS / 8
    torch.testing.assert_close(take_gradient(model) * loss.correction, expected)


def test_a_layer_of_another_optimizer_keeps_the_gradient_of_the_script(model, start):
    def accumulate():
        for first in (0, 2, 6):
            compute_loss(model, slice(first, first + 2)).backward()
        return model[1].weight.grad.clone()

    expected = accumulate()
    model.zero_grad()
    start(model, model[0])
    assert accumulate().equal(expected)


def test_a_micro_batch_with_an_empty_mask_adds_nothing(model, start):
    watch = start(model)
    for rows in (slice(4, 6), slice(0, 4)):
        mask = TARGETS[rows] >= 0
        ((model(TEXTS[rows])[..., 0] * mask).sum() / mask.sum() / 2).backward()
    assert watch.take(0) == (14 / 6, 2.0)
    assert take_gradient(model).isfinite().all()


def test_two_losses_with_different_denominators_are_refused(model, start):
    watch = start(model)
    compute_loss(model, slice(0, 4)).backward()
    compute_loss(model, slice(4, 8)).backward()
    with pytest.raises(QuorateError, match="different denominators, such as 14 and 4"):
        watch.take(0)


def test_means_with_a_fixed_ratio_are_accepted(model, start):
    watch = start(model)
    for rows in (8, 8, 3):
        logits = model(TEXTS[:rows])
        (logits.square().mean() + logits.sum((1, 2)).mean()).backward()
        assert watch.take(0).density is None


def test_sums_that_are_divided_by_the_rows_and_a_constant_are_accepted(model, start):
    watch = start(model)
    for rows in (slice(0, 4), slice(4, 8)):
        (compute_loss(model, rows, reduction="sum") / (4 * 2.5) + model(TEXTS[rows]).sum((1, 2)).mean()).backward()
        assert watch.take(0).density == 2.5


def test_a_masked_mean_beside_a_mean_over_rows_is_refused(model, start):
    def step(rows):
        logits = model(TEXTS[rows])
        (logits[TARGETS[rows] >= 0].mean() + logits.sum((1, 2)).mean()).backward()
        watch.take(0)

    watch = start(model)
    step(slice(0, 4))
    with pytest.raises(QuorateError, match="different denominators"):
        step(slice(4, 8))


@pytest.mark.parametrize("set_to_none", [False, True])
def test_each_optimizer_counts_the_passes_whose_gradients_it_holds(model, start, set_to_none):
    watch = start(model, model[0], model[1])
    compute_loss(model, slice(0, 2)).backward()
    model[1].zero_grad(set_to_none)
    logits = model[1](model[0](TEXTS[:2]).detach())
    logits.mean().backward()
    torch.autograd.grad(compute_loss(model), model[1].weight)
    assert [watch.take(each).density for each in range(2)] == [11 / 2, 6 * WORDS]


@pytest.mark.parametrize("calls_parts", [False, True])
@pytest.mark.parametrize("is_time_first", [False, True])
def test_rows_are_samples_on_whichever_axis_the_loader_has_them(model, start, is_time_first, calls_parts):
    watch = start(model)
    densities = []
    for batch in DataLoader(TensorDataset(TEXTS, TARGETS), 5):
        texts, targets = (each.T if is_time_first else each for each in batch)
        logits = model[1](model[0](texts)) if calls_parts else model(texts)
        functional.cross_entropy(logits.flatten(0, 1), targets.flatten()).backward()
        densities.append(watch.take(0).density)
    assert densities == [14 / 5, 4 / 3]


def test_rows_are_the_loaders_if_the_input_joins_all_tokens(model, start):
    earlier = iter(DataLoader(TEXTS, 3))
    earlier.cycle = (next(earlier), earlier)
    del earlier  # which only the garbage collector frees
    watch = start(model)
    for texts, targets in DataLoader(TensorDataset(TEXTS, TARGETS), 8):
        functional.cross_entropy(model(texts[targets >= 0]), targets[targets >= 0]).backward()
        assert watch.take(0).density == TOKENS / 8


def test_the_rows_of_a_whole_graph_are_its_training_nodes(model, start):
    watch = start(model)
    functional.cross_entropy(model(TEXTS.flatten())[:8], TEXTS[:, 0]).backward()
    assert watch.take(0).density == 1


def test_a_layer_that_expects_the_time_first_is_refused_if_no_loader_shows_the_rows(model, start):
    model[0].batch_first = False
    watch = start(model)
    compute_loss(model).backward()
    with pytest.raises(QuorateError, match="how many samples"):
        watch.take(0)


@pytest.mark.slow
def test_a_compiled_model_is_seen_through_and_a_compiled_loss_needs_its_denominator(model, start):
    watch = start(model)
    compute_loss(torch.compile(model, backend="aot_eager")).backward()
    assert watch.take(0).density == TOKENS / 8
    compiled = torch.compile(compute_loss, backend="aot_eager")
    quorate.set_denominator(LENGTHS.sum(), samples=8)
    compiled(model).backward()
    assert watch.take(0).density == TOKENS / 8
    compiled(model).backward()
    with pytest.raises(QuorateError, match="can't see by what the loss divides"):
        watch.take(0)


@pytest.mark.integration
def test_the_loss_of_transformers_divides_by_the_shifted_tokens(start):
    from transformers import GPT2Config, GPT2LMHeadModel

    model = GPT2LMHeadModel(GPT2Config(vocab_size=WORDS, n_positions=6, n_embd=4, n_layer=1, n_head=1))
    watch = start(model)
    model(input_ids=TEXTS, labels=TARGETS).loss.backward()
    assert watch.take(0).density == 12 / 8
    for rows in (slice(0, 5), slice(5, 8)):
        model(input_ids=TEXTS[rows], labels=TARGETS[rows], num_items_in_batch=LENGTHS.sum()).loss.backward()
    assert watch.take(0) == (TOKENS / 8, 1.0)


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_a_checkpointed_layer_adds_no_pass(model, start, is_reentrant):
    watch = start(model)
    logits = checkpoint(model[1], model[0](TEXTS), use_reentrant=is_reentrant)
    functional.cross_entropy(logits.flatten(0, 1), TARGETS.flatten()).backward()
    assert watch.take(0) == (TOKENS / 8, 1.0)


def test_gradients_that_the_script_assigns_need_their_denominator(model, start):
    watch = start(model)
    model[1].weight.grad = torch.autograd.grad(compute_loss(model), model[1].weight)[0]
    quorate.set_denominator(TOKENS)
    assert watch.take(0).density == TOKENS / 8
    with pytest.raises(QuorateError, match="can't see by what the loss divides"):
        watch.take(0)


def test_pytorch_is_as_before_when_the_last_watch_has_ended(model):
    before = torch.autograd._engine_run_backward
    stacks = [ExitStack(), ExitStack()]
    for each in stacks:
        LossWatch(model, [torch.optim.SGD(model.parameters())], 8, lambda: True, each)
    for each in stacks:
        assert torch.autograd._engine_run_backward is not before
        each.close()
    assert torch.autograd._engine_run_backward is before
    assert not model._forward_pre_hooks


@pytest.mark.parametrize(
    ("denominator", "samples"), [(-1, None), (float("nan"), None), (torch.ones(2), None), ("3", None), (3, 0), (3, 1.5)]
)
def test_wrong_numbers_are_refused_on_one_machine_too(denominator, samples):
    with pytest.raises(QuorateError, match=r"denominator|samples"):
        quorate.set_denominator(denominator, samples=samples)


def test_a_sum_whose_terms_were_divided_before_needs_its_denominator(model, start):
    watch = start(model)
    (compute_loss(model, reduction="none") / TOKENS).sum().backward()
    with pytest.raises(QuorateError, match="not divided at the end"):
        watch.take(0)


def test_a_plain_sum_counts_as_the_mean_over_its_rows_would(model, start):
    watch = start(model)
    compute_loss(model, reduction="sum").backward()
    assert watch.take(0).density == 1 / 8
    (-0.5 * model(TEXTS[:3]).square().sum() + penalise(model)).backward()
    assert watch.take(0).density == 1 / 3
