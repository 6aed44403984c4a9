from __future__ import annotations

import asyncio
import hashlib
import os
import sqlite3
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from quorate.core.errors import RunError
from quorate.core.trees import leaf
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.engines.grpc.server_storage import BackgroundWriter, PartialReply, ServerStore, StoredReply
from quorate.network.frames import MalformedMessage
from quorate.network.identity.client_registry import registration
from quorate.network.serialization import Blob, save_blob

PIECE = 1 << 17  # bytes: more than are written without a thread
CONTENT = os.urandom(5 * PIECE + 7)


def reply(store: ServerStore, client: int, round: int, value: float) -> StoredReply:
    blob = Blob({"update": (torch.full((4,), value),)}, 1 << 20)
    path = store.reply_path(client, f"{round:032x}")
    save_blob(path, blob)
    return StoredReply(client, round, "train", f"{round:032x}", {"loss": 0.1}, blob.specs, path)


def test_an_accepted_reply_survives_a_crash_until_a_commit_uses_it(tmp_path):
    store = ServerStore(tmp_path)
    assert store.add_requests([0, 1, 2], 0, "train", "0" * 32) == [0, 1, 2]
    first = reply(store, 1, 0, 3.0)
    store.accept(first)

    again = ServerStore(tmp_path)  # the first one is never closed
    (stored,) = again.accepted()
    assert (stored.client, stored.round, dict(stored.numbers)) == (1, 0, {"loss": 0.1})
    assert torch.equal(stored.message("update")[0], torch.full((4,), 3.0))
    assert again.requested_clients(0) == [0, 1, 2]
    assert [request.client for request in again.open_requests()] == [0, 2]
    assert again.add_requests([0, 1, 2], 0, "train", "0" * 32) == [0, 2]
    with pytest.raises(RunError, match="a reply of client 1 in round 1 has been accepted before"):
        again.accept(stored)

    state = torch.ones(2)
    again.commit(1, {"parameters": state}, [stored], {"clock": 2.5})
    state.zero_()
    again.flush()
    last = ServerStore(tmp_path)
    checkpoint = last.checkpoint()
    assert checkpoint is not None
    assert (checkpoint.round, checkpoint.facts["clock"]) == (1, 2.5)
    assert torch.equal(leaf(checkpoint.state, "parameters"), torch.ones(2))
    assert last.accepted() == []
    assert last.last_accepted() == {1: f"{0:032x}"}
    assert last.run == store.run
    assert not stored.path.exists()


def test_files_of_transactions_that_a_crash_prevented_are_deleted(tmp_path):
    store = ServerStore(tmp_path)
    store.add_requests([0], 0, "train", "a" * 32)
    for name in ("state-00000001-abcd.safetensors", "replies/3-" + "b" * 32, "replies/0-" + "a" * 32 + ".part"):
        (tmp_path / name).write_bytes(b"something")
    ServerStore(tmp_path)
    assert [path.name for path in (tmp_path / "replies").iterdir()] == ["0-" + "a" * 32 + ".part"]
    assert not list(tmp_path.glob("state-*"))


def test_a_damaged_database_is_named(tmp_path):
    (tmp_path / "server.sqlite").write_bytes(b"no database" * 1000)
    with pytest.raises(RunError, match=r"server\.sqlite` is damaged"):
        ServerStore(tmp_path)


def test_a_request_is_recorded_only_when_the_commit_before_it_is_written(tmp_path):
    store = ServerStore(tmp_path)
    store.add_requests([0], 0, "train", "0" * 32)
    first = reply(store, 0, 0, 3.0)
    store.accept(first)
    store.commit(1, {"parameters": torch.ones(2)}, [first], {})
    assert store.add_requests([0], 1, "train", "1" * 32) == [0]

    database = sqlite3.connect(tmp_path / "server.sqlite")  # as another process would find it after a crash
    assert database.execute("SELECT round, state FROM asked").fetchall() == [(1, "open")]
    assert database.execute("SELECT count(*) FROM replies").fetchone() == (0,)
    assert not first.path.exists()
    database.close()

    store.accept(reply(store, 0, 1, 4.0))
    again = ServerStore(tmp_path)
    assert again.checkpoint().round == 1
    assert [stored.round for stored in again.accepted()] == [1]
    store.close()
    again.close()


def test_a_prepared_result_survives_a_crash_until_it_is_committed(tmp_path):
    store = ServerStore(tmp_path)
    used, later = reply(store, 0, 0, 3.0), reply(store, 1, 0, 4.0)
    store.accept(used)
    store.accept(later)
    store.prepare(1, {"parameters": torch.ones(2)}, [used], {"loss": 0.5})
    again = ServerStore(tmp_path)
    prepared = again.load_prepared_commit()
    assert again.checkpoint() is None
    assert (prepared.round, prepared.used, prepared.records) == (1, [used], {"loss": 0.5})
    again.commit(1, prepared.state, prepared.used, {})
    again.close()
    last = ServerStore(tmp_path)
    assert (last.load_prepared_commit(), last.accepted(), len([*tmp_path.glob("state-*")])) == (None, [later], 1)
    assert last.checkpoint().state["parameters"].tolist() == [1.0, 1.0]
    store.close()
    last.close()


def test_a_client_whose_reply_was_refused_is_not_sent_the_same_request_again(tmp_path):
    store = ServerStore(tmp_path)
    store.add_requests([0, 1], 0, "train", "0" * 32)
    store.refuse(1, 0, "train")
    assert store.add_requests([0, 1], 0, "train", "0" * 32) == [0]
    assert ServerStore(tmp_path).add_requests([0, 1], 0, "train", "0" * 32) == [0]
    assert store.add_requests([0, 1], 1, "train", "1" * 32) == [0, 1]


def header_of(content: bytes, start: int = 0) -> ReplyHeader:
    sha256 = hashlib.sha256(content).hexdigest()
    fields = {"id": "0" * 32, "round": 0, "what": "train", "numbers": {}, "tensors": ()}
    return ReplyHeader(**fields, bytes=len(content), sha256=sha256, start=start)


async def receive(partial: PartialReply, stop: int) -> None:
    while partial.received < stop:
        piece = CONTENT[partial.received : min(stop, partial.received + PIECE)]
        await partial.write(partial.received, memoryview(piece), 1.0)


def test_the_pieces_of_a_reply_are_written_in_order(tmp_path: Path) -> None:
    async def main() -> None:
        partial = PartialReply(header_of(CONTENT), tmp_path / "a.part", 0.0)
        await receive(partial, len(CONTENT))
        assert partial.complete
        await partial.finish(tmp_path / "a")

    asyncio.run(main())
    assert (tmp_path / "a").read_bytes() == CONTENT
    assert not (tmp_path / "a.part").exists()


def test_an_interrupted_reply_is_resumed_after_its_stored_bytes(tmp_path: Path) -> None:
    async def main() -> None:
        part = tmp_path / "a.part"
        partial = PartialReply(header_of(CONTENT), part, 0.0)
        await receive(partial, 3 * PIECE)
        partial.close()  # the last piece may be written or not
        stored = part.stat().st_size
        assert stored in (2 * PIECE, 3 * PIECE)
        assert part.read_bytes() == CONTENT[:stored]
        await partial.write(3 * PIECE, memoryview(CONTENT[3 * PIECE : 4 * PIECE]), 1.0)
        with pytest.raises(MalformedMessage, match=f"though only {stored} bytes are stored"):
            PartialReply(header_of(CONTENT, stored + 1), part, 0.0)
        resumed = PartialReply(header_of(CONTENT, stored), part, 0.0)
        await receive(resumed, len(CONTENT))
        await resumed.finish(tmp_path / "a")

    asyncio.run(main())
    assert (tmp_path / "a").read_bytes() == CONTENT


def test_a_reply_that_does_not_match_its_digest_is_discarded(tmp_path: Path) -> None:
    async def main() -> None:
        partial = PartialReply(header_of(CONTENT[::-1]), tmp_path / "a.part", 0.0)
        await receive(partial, len(CONTENT))
        with pytest.raises(MalformedMessage, match="does not match its SHA-256"):
            await partial.finish(tmp_path / "a")

    asyncio.run(main())
    assert not list(tmp_path.iterdir())


def test_a_reply_that_is_discarded_while_it_is_written_leaves_no_file(tmp_path: Path) -> None:
    async def main() -> None:
        partial = PartialReply(header_of(CONTENT), tmp_path / "a.part", 0.0)
        await receive(partial, 2 * PIECE)
        partial.discard()
        await partial.write(2 * PIECE, memoryview(CONTENT[2 * PIECE : 2 * PIECE + 9]), 1.0)

    asyncio.run(main())
    assert not list(tmp_path.iterdir())


def test_the_background_writer_keeps_the_order_of_the_calls() -> None:
    writer, done, go = BackgroundWriter(), list[int](), threading.Event()
    writer.write(lambda: done.append(0))
    assert done == [0]
    writer.submit(lambda: done.append(1) if go.wait(30) else None)
    writer.write(lambda: done.append(2))
    assert done == [0]
    go.set()
    writer.flush()
    assert done == [0, 1, 2]
    writer.submit(lambda: done.append(3))
    writer.close()
    assert done == [0, 1, 2, 3]


def test_after_a_failure_the_background_writer_writes_nothing_and_every_call_raises_the_error() -> None:
    writer, done, go = BackgroundWriter(), list[int](), threading.Event()

    def fail() -> None:
        go.wait(30)
        raise OSError("the disk is full")

    writer.submit(fail)
    writer.write(lambda: done.append(1))
    go.set()
    for call in (writer.flush, lambda: writer.submit(fail), lambda: writer.write(fail), writer.close):
        with pytest.raises(OSError, match="the disk is full"):
            call()
    assert done == []


def test_old_request_records_are_pruned_when_commits_lag(tmp_path):
    store = ServerStore(tmp_path)
    for round in range(2, 9):
        store.add_requests([0, 1], round, "train", f"{round:032x}")
        stored = reply(store, 0, round, 1.0)
        store.accept(stored)
        store.refuse(1, round, "train")
        store.commit(round // 2, {"parameters": torch.ones(2)}, [stored], {})
    assert store.requested_clients(7) == []
    for each in (store, ServerStore(tmp_path)):
        assert each.add_requests([0, 1, 2], 8, "train", "8" * 32) == [2]


def test_a_newcomer_with_the_number_of_another_client_has_none_of_its_state(tmp_path):
    store = ServerStore(tmp_path)
    store.add_requests([0], 0, "train", "0" * 32)
    old = reply(store, 0, 0, 1.0)
    store.accept(old)
    store.mark_informed([0])
    newcomer = registration(0, 1)
    store.register(0, newcomer)
    assert store.last_accepted() == store.excluded_clients() == {}
    assert store.informed_clients() == set()
    assert store.add_requests([0], 0, "train", "0" * 32) == [0]
    new = replace(reply(store, 0, 0, 2.0), predecessors=1)
    store.accept(new)
    store.refuse(old.registration, 0, "train")
    for each in (store, ServerStore(tmp_path, [newcomer])):
        assert [(it.client, it.registration, it.path) for it in each.accepted()] == [(0, newcomer, new.path)]
        assert each.requested_clients(0) == [0]
    assert ServerStore(tmp_path).last_accepted() == {0: old.id}
