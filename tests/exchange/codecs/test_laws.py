"""Laws of every codec: messages and state.

Further laws: what is lost (`test_laws_of_loss.py`), strange updates and messages (`test_laws_of_edges.py`), and memory
(`test_laws_of_size.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from types import ModuleType

import pytest
import torch

from quorate.core.messages import MessageProperties, Ragged
from quorate.core.trees import flatten, leaves, nest
from quorate.exchange.codecs import Plain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from tests import emulated_gpu
from tests.exchange.codecs.laws import NAMES, PEER_CODECS, SIZE, STEPS, at, drawn, examples, law, of_name

LOSSLESS = {"identity", "chain"}


def test_components_are_discovered():
    assert set(NAMES) >= LOSSLESS


@pytest.mark.slow
@law
def test_decoding_keeps_shape_and_dtype_and_does_not_write_to_like(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    like = updates[1].clone()
    head, side, _ = codec.encode(updates[0].clone(), codec.init(updates[0]), at(0, seed))
    decoded = codec.decode(head, side, like, at(0, seed))
    assert (decoded.shape, decoded.dtype) == ((d,), dtype)
    assert torch.equal(like, updates[1])


@pytest.mark.slow
@law
def test_messages_have_the_declared_shapes(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    state = codec.init(updates[0])
    declared = codec.emits(updates[0])
    for step in range(STEPS):
        head, side, state = codec.encode(updates[0].clone(), state, at(0, seed, step))
        message = (head, *side)
        if isinstance(declared, Ragged):
            assert [(each.shape[1:], each.dtype) for each in message] == [(e.shape[1:], e.dtype) for e in declared]
            assert all(len(each) <= len(most) for each, most in zip(message, declared, strict=True))
        else:
            assert [(each.shape, each.dtype) for each in message] == [(each.shape, each.dtype) for each in declared]


@pytest.mark.slow
@law
def test_equal_arguments_give_equal_messages_and_the_global_generator_is_untouched(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    before, results = torch.get_rng_state(), []
    for _ in range(2):
        state, found = codec.init(updates[0]), []
        for step in range(STEPS):
            head, side, state = codec.encode(updates[step].clone(), state, at(2, seed, step))
            found += [head.clone(), *side, codec.decode(head, side, updates[0], at(2, seed, step)).clone()]
        results.append(found + [tensor for _, tensor in leaves(state)])
    assert all(torch.equal(a, b) for a, b in zip(*results, strict=True))
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.integration
@pytest.mark.parametrize("name", PEER_CODECS)
def test_on_a_gpu_everything_stays_there(name, monkeypatch):
    emulated_gpu.install(monkeypatch)
    codec, update = of_name(name)[0], torch.randn(5000, device="cuda")
    state = codec.init(update)
    for step in range(STEPS):
        head, side, state = codec.encode(update.clone(), state, at(0, 0, step))
        decoded = codec.decode(head.clone(), side, update, at(0, 0, step))
        assert {each.device for each in (head, *side, decoded)} == {emulated_gpu.DEVICE}
        codec.add(update.clone(), head, side, 0.25, at(0, 0, step))


@pytest.mark.slow
@law
def test_state_survives_a_checkpoint(name, d, dtype, seed, number):
    """Checkpoints are flat; an encoder that resumes from one gives the same messages."""
    codec, updates = drawn(name, d, dtype, seed, number)
    straight, restored = codec.init(updates[0]), codec.init(updates[0])
    for step in range(STEPS):
        restored = nest(flatten(restored))
        head, side, straight = codec.encode(updates[step].clone(), straight, at(0, seed, step))
        again, side_again, restored = codec.encode(updates[step].clone(), restored, at(0, seed, step))
        assert all(torch.equal(a, b) for a, b in zip((head, *side), (again, *side_again), strict=True))
        after, after_again = flatten(straight), flatten(restored)
        assert after.keys() == after_again.keys()
        assert all(torch.equal(after[key], after_again[key]) for key in after)


@pytest.mark.slow
@law
def test_the_state_shares_no_memory_with_the_update_or_its_message(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    given = updates[0].clone()
    head, side, state = codec.encode(given, codec.init(given), at(0, seed))
    others = {tensor.untyped_storage().data_ptr() for tensor in (given, head, *side)}
    assert not others & {tensor.untyped_storage().data_ptr() for _, tensor in leaves(state)}


@pytest.mark.slow
@law
def test_message_and_residual_add_up_to_the_update(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    left, again = updates[0].clone(), updates[0].clone()
    head, side, state = codec.take(left, codec.init(left), at(0, seed))
    decoded = codec.decode(head.clone(), side, updates[1], at(0, seed))
    if not isinstance(codec, ErrorFeedback):  # which leaves nothing: it remembers
        torch.testing.assert_close(left + decoded, updates[0])
    head_again, side_again, state_again = codec.encode(again, codec.init(again), at(0, seed))
    assert all(torch.equal(a, b) for a, b in zip((head, *side), (head_again, *side_again), strict=True))
    assert flatten(state).keys() == flatten(state_again).keys()


@pytest.mark.slow
@law
def test_a_message_is_added_as_it_is_decoded(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    head, side, _ = codec.encode(updates[0].clone(), codec.init(updates[0]), at(0, seed))
    total = updates[1].clone()
    codec.add(total, head.clone(), side, 0.25, at(0, seed))
    decoded = codec.decode(head, side, updates[0], at(0, seed))
    torch.testing.assert_close(total, updates[1] + 0.25 * decoded)


@pytest.mark.slow
@law
def test_messages_declared_summable_can_be_summed_before_decoding(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    facts = codec.wire(MessageProperties())
    if not (facts.summable and facts.aligned):
        return
    messages = [codec.encode(update.clone(), codec.init(update), at(rank, seed)) for rank, update in enumerate(updates)]
    total = torch.stack([head for head, _, _ in messages]).sum(dim=0)
    one_by_one = sum(
        codec.decode(head.clone(), side, updates[0], at(rank, seed)) for rank, (head, side, _) in enumerate(messages)
    )
    rounding = 4 * SIZE * torch.finfo(total.dtype if total.is_floating_point() else dtype).eps
    for rank, (_, side, _) in enumerate(messages):
        together = codec.decode(total.clone(), side, updates[0], at(rank, seed))
        torch.testing.assert_close(together, one_by_one, rtol=rounding, atol=rounding * float(updates.abs().max()))


@pytest.mark.integration
@law(names=NAMES)
def test_properties_and_state_shapes_do_not_depend_on_the_update(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    assert codec.wire(MessageProperties()) == codec.wire(MessageProperties())
    first, second = codec.init(updates[0]), codec.init(updates[1])
    assert {key: (tensor.shape, tensor.dtype) for key, tensor in leaves(first)} == {
        key: (tensor.shape, tensor.dtype) for key, tensor in leaves(second)
    }


@law
def test_lossless_codecs_lose_nothing(name, d, dtype, seed, number):
    codec, updates = drawn(name, d, dtype, seed, number)
    if name in LOSSLESS:
        head, side, _ = codec.encode(updates[0].clone(), codec.init(updates[0]), at(0, seed))
        assert torch.equal(codec.decode(head, side, updates[1], at(0, seed)), updates[0])


@pytest.mark.parametrize("name", NAMES)
def test_codec_is_hashable_and_equal_to_a_copy_of_its_fields(name):
    for codec in of_name(name):
        assert hash(codec) == hash(codec)
        assert type(codec)(**{each.name: getattr(codec, each.name) for each in fields(codec)}) == codec


@dataclass(frozen=True)
class Rounded(Plain):
    digits: int
    way: str = "up"


def test_a_codec_that_can_not_be_made_must_give_examples():
    module = ModuleType("quorate.exchange.codecs.rounded")
    with pytest.raises(AssertionError) as error:
        examples(module, Rounded)
    assert str(error.value) == (
        "quorate.exchange.codecs.rounded has no EXAMPLES, but Rounded can't be made without digits"
        "\nhint: EXAMPLES = (Rounded(digits=...),)"
    )
    module.EXAMPLES = (Rounded(3),)
    assert examples(module, Rounded) == (Rounded(3),)
