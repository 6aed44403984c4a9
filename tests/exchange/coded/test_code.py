"""The coded mean against the true one."""

from __future__ import annotations

import math

import pytest
import torch
import zstandard
from torch import nn

from quorate.exchange.coded import compiled, messages
from quorate.exchange.coded.buckets import BITS, divide_model, make_buckets
from quorate.exchange.coded.in_one_process import CodedMean
from quorate.exchange.coded.rounding import Uniform
from quorate.exchange.encoding.cpu_kernels import import_loops

SHAPES = [(96, 64), (96,), (), (0, 3), (24, 8, 3, 3), (2, 700), (300, 256)]


def draw(workers=3, shapes=SHAPES):
    return [[torch.randn(each) for each in shapes] for _ in range(workers)]


def flatten(tensors):
    return torch.cat([each.flatten() for each in tensors])


def find_mean(gradients):
    return torch.stack([flatten(each) for each in gradients]).mean(0)


def use_loops(monkeypatch, is_compiled):
    loops = import_loops("quorate.exchange.coded.numba_loops") if is_compiled else None
    monkeypatch.setattr(compiled, "_loops", loops)
    monkeypatch.setattr(compiled, "_WORTH_LOADING", torch.inf)


@pytest.fixture(autouse=True, params=["tensors", pytest.param("compiled", marks=pytest.mark.integration)])
def form(request, monkeypatch):
    torch.manual_seed(0)
    use_loops(monkeypatch, request.param == "compiled")


@pytest.mark.parametrize("scale", [0.75, 1.5])
def test_a_message_has_hardly_more_bits_than_the_entropy_of_its_levels(scale):
    values = torch.randn(4000, 64)
    code = Uniform(64, 4, is_compressed=True)
    form = (messages.Section(code, len(values)),)
    records, _ = code.encode(values.clone(), torch.full((len(values),), scale), None)
    (message,) = messages.write(form, [records])
    decoded = code.decode(*messages.read(form, [message]))
    assert (decoded - values).abs().max() < 0.7 * scale
    entropy = torch.distributions.Categorical(decoded.unique(return_counts=True)[1]).entropy() / math.log(2)
    assert entropy <= 8 * len(message) / values.numel() < 1.08 * entropy


@pytest.mark.parametrize("owners", [1, 3, 50])
@pytest.mark.parametrize("bits", BITS)
def test_the_messages_of_all_owners_give_the_records_back(bits, owners):
    (bucket,) = make_buckets(divide_model([(40, 48), (96,), (5,)]), bits, torch.empty(0), numbers=3)
    records = bucket.encode(draw(1, [(40, 48), (96,), (5,)])[0].__getitem__, numbers=torch.randn(3))
    written = messages.write(bucket.format, records, owners)
    assert all(map(torch.equal, messages.read(bucket.format, written), records))


def test_a_message_of_random_levels_is_within_its_bound():
    form = (messages.Section(Uniform(64, 4, is_compressed=True), 5000),)
    (message,) = messages.write(form, [torch.randint(256, (5000, 34), dtype=torch.uint8)])
    assert 5000 * 34 < len(message) <= messages.count_bytes(form)


@pytest.mark.parametrize("bits", BITS)
def test_the_means_add_up_to_the_true_ones_and_have_their_variance(bits):
    coded = CodedMean(draw()[0], 3, bits)
    true, decoded = [], []
    for _ in range(40):
        gradients = draw()
        true.append(find_mean(gradients))
        decoded.append(flatten(coded.average(gradients)))
    true, decoded = torch.stack(true), torch.stack(decoded)
    # What is missing is about one step's gradient, and not the root of 40 times that.
    assert (decoded - true).sum(0).norm() < (1e-5 if bits == 32 else 1.8 / bits**0.5) * true[0].norm()
    assert decoded[20:].norm() / true[20:].norm() == pytest.approx(1, abs=0.1 if bits == 2 else 0.02)
    assert 8 * coded.sent_bytes / true.shape[1] < (bits if bits < 8 else bits + 0.5)


def test_the_main_axes_arrive_on_time():
    left, right = torch.randn(128, 2), torch.randn(2, 96)
    coded = CodedMean([torch.randn(128, 96)], 2, 2)
    for step in range(30):
        sharp = (-1) ** step * left @ right
        (mean,) = coded.average([[sharp + 0.3 * torch.randn(128, 96)] for _ in range(2)])
    assert (mean * sharp).sum() / sharp.square().sum() == pytest.approx(1, abs=0.03)


def test_rows_with_tiny_gradients_arrive_as_well():
    # Adam moves them as far as the others.
    sizes = torch.where(torch.arange(128) % 4 == 0, 0.01, 1.0)[:, None]
    coded = CodedMean([torch.randn(128, 96)], 2, 2)
    true, decoded = torch.zeros(2, 128, 96)
    for _ in range(100):
        gradients = [[sizes * (1 + torch.randn(128, 96))] for _ in range(2)]
        true += find_mean(gradients).view_as(true)
        decoded += coded.average(gradients)[0]
    assert (decoded - true)[::4].norm() < 0.2 * true[::4].norm()


def test_unused_rows_of_an_embedding_stay_zero_and_cost_next_to_nothing():
    def draw_rows():
        gradient = torch.zeros(4000, 24)
        gradient[torch.randint(4000, (40,))] = torch.randn(40, 24)
        return [gradient]

    coded = CodedMean(draw_rows(), 2, 2)
    for _ in range(8):
        gradients = [draw_rows(), draw_rows()]
        true = find_mean(gradients)
        mean = flatten(coded.average(gradients))
        assert not mean[true == 0].any()
        assert (mean - true).norm() < 0.15 * true.norm()
    assert 8 * coded.sent_bytes / len(true) < 0.35


def test_a_huge_gradient_does_not_spoil_the_next_ones():
    coded = CodedMean(draw()[0], 3, 2)
    for step in range(14):
        gradients = [[each * (1e6 if step == 8 else 1) for each in own] for own in draw()]
        mean = flatten(coded.average(gradients))
        assert step == 8 or mean.norm() < 1.5 * find_mean(gradients).norm()


@pytest.mark.integration
@pytest.mark.parametrize("bits", [2, 4, 8])
def test_both_forms_decode_the_same_bits_in_a_long_run(monkeypatch, bits):
    shapes = [(70, 600), (90,), (64, 40)]
    left = torch.randn(70, 2)

    def make_bucket():
        return make_buckets([sum(divide_model(shapes), [])], bits, torch.empty(0))[0]  # noqa: RUF017

    def decode(bucket, message):
        means = [torch.empty(each) for each in shapes]
        bucket.decode(messages.read(bucket.format, message), means.__getitem__)
        return flatten(means)

    sender = make_bucket()
    sent = []
    for step in range(300):
        (gradients,) = draw(1, shapes)
        gradients[0] = left @ torch.randn(2, 600) + gradients[0] * (step > 20)  # at first, most axes are arbitrary
        sent.append(messages.write(sender.format, sender.encode(gradients.__getitem__), 3))
        decode(sender, sent[-1])
    results = []
    for is_compiled in (False, True):
        use_loops(monkeypatch, is_compiled)
        bucket = make_bucket()
        results.append(torch.stack([decode(bucket, each) for each in sent]))
    assert torch.equal(*results)


def test_workers_whose_axes_have_come_apart_decode_the_same_again():
    buckets = [make_buckets(divide_model([(40, 60)]), 2, torch.empty(0))[0] for _ in range(3)]
    owner = messages.Owner()
    are_equal = []
    for step in range(40):
        if step == 20:
            state = buckets[1].state_dict()
            buckets[1].load_state_dict(state | {"0.rows.sketch": state["0.rows.sketch"].roll(1, 1)})
        form = buckets[0].format
        mean = owner.average(
            form, [messages.write(form, each.encode(lambda _: torch.randn(40, 60)))[0] for each in buckets]
        )
        means = torch.empty(3, 40, 60)
        for bucket, target in zip(buckets, means, strict=True):
            bucket.decode(messages.read(form, [mean]), [target].__getitem__)
        are_equal.append(torch.equal(means[0], means[1]))
    assert are_equal == [not 20 <= step < 32 for step in range(40)]


@pytest.mark.parametrize("value", [torch.inf, torch.nan, 1e30])
@pytest.mark.parametrize("position", [0, 1])
def test_records_show_a_gradient_that_is_not_finite(value, position):
    (bucket,) = make_buckets(divide_model(SHAPES[:2]), 2, torch.empty(0))
    (gradients,) = draw(1)
    assert messages.are_finite(bucket.format, bucket.encode(gradients.__getitem__))
    gradients[position][5] = value
    assert messages.are_finite(bucket.format, bucket.encode(gradients.__getitem__)) == (position and value == 1e30)


@pytest.mark.parametrize("size", [0, 33, 35, 1 << 27, None])
def test_a_frame_with_another_content_size_is_refused(size):
    form = (messages.Section(Uniform(64, 4, is_compressed=True), 1),)
    frame = zstandard.ZstdCompressor(write_content_size=size is not None).compress(bytes(34 if size is None else size))
    with pytest.raises(messages.DamagedMessage, match="another size"):
        messages.read(form, [frame])


@pytest.mark.parametrize("bits", [2, 8])
@pytest.mark.parametrize("change", [lambda each: each[:-1], lambda each: each + b"\0", lambda each: b""])
def test_a_message_of_a_wrong_length_is_refused(change, bits):
    (bucket,) = make_buckets(divide_model([(96, 64), (96,)]), bits, torch.empty(0))
    (message,) = messages.write(bucket.format, bucket.encode(draw(1)[0].__getitem__))
    with pytest.raises(messages.DamagedMessage):
        messages.Owner().average(bucket.format, [message, change(message)])


@pytest.mark.integration
@pytest.mark.parametrize(("kind", "rate"), [(torch.optim.Adam, 1e-3), (torch.optim.SGD, 0.05)])
def test_a_cautious_training_ends_better_than_the_plain_one_with_fewer_steps(kind, rate):
    def train(steps, is_coded):
        torch.manual_seed(0)
        mixing = torch.randn(64, 64) * torch.arange(1, 65).rsqrt()[:, None] / 2
        teacher, model = (nn.Sequential(nn.Linear(64, 96), nn.Tanh(), nn.Linear(96, 32)) for _ in range(2))
        parameters = list(model.parameters())
        optimizer = kind(parameters, rate)

        def find_loss(x):
            return (model(x @ mixing) - 3 * teacher(x @ mixing).detach()).square().sum(1).mean() / 8

        held_out = torch.randn(2000, 64)
        coded = CodedMean(parameters, 4, 2 if is_coded else 32)
        for _ in range(steps):
            gradients = [torch.autograd.grad(find_loss(x), parameters) for x in torch.randn(4, 16, 64)]
            for parameter, gradient in zip(parameters, coded.average(gradients), strict=True):
                parameter.grad = gradient
            optimizer.step()
        return find_loss(held_out).item()

    assert train(100, is_coded=True) < train(90, is_coded=False)
