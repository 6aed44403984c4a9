from __future__ import annotations

import hashlib

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.core.messages import Ragged
from quorate.core.trees import flatten
from quorate.network.serialization import (
    Blob,
    byte_ranges,
    describe_mismatch,
    deserialize,
    load_tree,
    map_tensor,
    message_specs,
    save_blob,
    save_tree,
)

DTYPES = (torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.uint8, torch.bool)
tensors = st.builds(
    lambda dtype, shape: (torch.arange(torch.Size(shape).numel()) % 2).to(dtype).view(shape),
    st.sampled_from(DTYPES),
    st.lists(st.integers(0, 5), max_size=3).map(tuple),
)
messages = st.dictionaries(
    st.text("abc.", min_size=1, max_size=4), st.lists(tensors, min_size=1, max_size=4).map(tuple)
)


@pytest.mark.integration
@given(sent=messages, chunk=st.integers(1, 300))
def test_the_chunks_of_messages_are_deserialized_to_the_messages(sent, chunk):
    blob = Blob(sent, chunk)
    content = b"".join(piece for number in range(len(blob.chunks)) for piece in blob.chunk_at(number))
    assert len(content) == blob.bytes == byte_ranges(blob.specs)[1]
    assert hashlib.sha256(content).hexdigest() == blob.sha256
    assert describe_mismatch(blob.specs, sent) is None
    back = deserialize(blob.specs, torch.frombuffer(bytearray(content or b"0"), dtype=torch.uint8)[: len(content)])
    assert back.keys() == sent.keys()
    for name, message in sent.items():
        assert [each.dtype for each in back[name]] == [each.dtype for each in message]
        assert all(torch.equal(a, b) for a, b in zip(back[name], message, strict=True))


def test_writing_to_a_mapped_message_does_not_change_its_file(tmp_path):
    sent = {"u": Ragged((torch.arange(7), torch.randn(7, 2)))}
    blob = Blob(sent, 10)
    save_blob(tmp_path / "blob", blob)
    (index, values) = deserialize(blob.specs, map_tensor(tmp_path / "blob", blob.bytes))["u"]
    values.zero_()
    index.zero_()
    again = deserialize(blob.specs, map_tensor(tmp_path / "blob", blob.bytes))["u"]
    assert isinstance(again, Ragged)
    assert torch.equal(again[0], sent["u"][0])
    assert torch.equal(again[1], sent["u"][1])


ROWS = Ragged((torch.empty(5, dtype=torch.int64), torch.empty(5, 2)))


@pytest.mark.parametrize(
    ("sent", "problem"),
    [
        ({"u": Ragged((torch.zeros(5, dtype=torch.int64), torch.zeros(5, 2)))}, None),
        ({"u": Ragged((torch.zeros(0, dtype=torch.int64), torch.zeros(0, 2)))}, None),
        ({"u": Ragged((torch.zeros(6, dtype=torch.int64), torch.zeros(6, 2)))}, "int64[6], not int64[5] or shorter"),
        ({"u": Ragged((torch.zeros(5, dtype=torch.int64), torch.zeros(5, 3)))}, "float32[5, 3], not float32[5, 2]"),
        ({"u": (torch.zeros(5, dtype=torch.int64), torch.zeros(5, 2))}, "has 2 tensors"),
        ({"u": Ragged((torch.zeros(5, dtype=torch.int64),))}, "has 1 tensors, not 2"),
        ({"v": ROWS}, "it holds v, not u"),
        ({}, "it holds nothing, not u"),
    ],
)
def test_declared_tensors_must_be_what_the_codec_sends(sent, problem):
    difference = describe_mismatch(message_specs(sent), {"u": ROWS})
    assert difference is None if problem is None else problem in str(difference)


def test_a_saved_tree_is_loaded_unchanged(tmp_path):
    tree = {"a": {"b": torch.randn(3, 4), "c": torch.tensor(3)}, "d": torch.empty(0), "e": torch.ones(5).bfloat16()}
    save_tree(tmp_path / "tree", tree)
    loaded, expected = flatten(load_tree(tmp_path / "tree")), flatten(tree)
    assert loaded.keys() == expected.keys()
    assert all(torch.equal(loaded[name], expected[name]) for name in expected)
    (tmp_path / "tree").write_bytes((tmp_path / "tree").read_bytes()[:-3])
    with pytest.raises(RunError, match="is missing or damaged"):
        load_tree(tmp_path / "tree")


def test_tensors_are_read_to_the_cpu_whatever_the_default_device_is(tmp_path):
    (tmp_path / "bytes").write_bytes(b"abc")
    specs = Blob({"empty": (torch.empty(0),)}, 64).specs
    with torch.device("meta"):
        mapped = [map_tensor(tmp_path / "bytes", count) for count in (0, 3)]
        (empty,) = deserialize(specs, mapped[0])["empty"]
    assert all(each.is_cpu for each in (*mapped, empty))
