from __future__ import annotations

from pathlib import Path

import torch

from quorate.core.trees import leaf
from quorate.engines.grpc.client_storage import ClientStore
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.network.serialization import Blob


def stored(folder: Path, value: float) -> tuple[ClientStore, ReplyHeader]:
    """Return a store with a reply, after which the client's memory holds `value`."""
    store, blob = ClientStore(folder), Blob({"update": (torch.full((4,), value),)}, 8)
    header = ReplyHeader(
        id="1" * 32, round=0, what="train", numbers={}, tensors=blob.specs, bytes=16, sha256=blob.sha256, start=0
    )
    store.save_reply(header, blob, {"codec": {"residual": torch.full((2,), value)}})
    return store, header


def test_a_clients_memory_changes_only_when_its_reply_is_accepted(tmp_path):
    store, header = stored(tmp_path, 5.0)
    assert store.memory() == {}
    assert ClientStore(tmp_path).reply() == header
    ClientStore(tmp_path).drop_reply()
    assert (store.memory(), store.reply()) == ({}, None)

    stored(tmp_path, 6.0)
    store.commit_reply()
    assert torch.equal(leaf(store.memory()["codec"], "residual"), torch.full((2,), 6.0))
    assert store.reply() is None
    store.commit_reply()
    assert torch.equal(leaf(ClientStore(tmp_path).memory()["codec"], "residual"), torch.full((2,), 6.0))


def test_a_damaged_reply_is_dropped(tmp_path):
    store, _ = stored(tmp_path, 5.0)
    store.content.write_bytes(b"0" * 16)
    assert store.reply() is None
    assert store.memory() == {}


def test_a_record_that_a_crash_has_torn_is_written_again_on_a_line_of_its_own(tmp_path):
    store, header = stored(tmp_path, 5.0)
    store.save_reply(header, Blob({"update": (torch.full((4,), 5.0),)}, 8), {}, '{"round":2}')
    (tmp_path / "said.jsonl").write_text('{"round":1}\n{"rou')
    store.commit_reply()
    assert (tmp_path / "said.jsonl").read_text() == '{"round":1}\n{"round":2}\n'
