from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from quorate.engines.processes import store_polling
from quorate.engines.processes.store_polling import StoreGather, pause_after_read

STORES = {
    "tcp": lambda folder: dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False),
    "file": lambda folder: dist.FileStore(str(folder / "store")),
    "hash": lambda folder: dist.HashStore(),
}


@pytest.mark.parametrize("kind", STORES)
def test_a_rank_reads_the_texts_that_have_been_published(kind, tmp_path):
    store = dist.PrefixStore("run", STORES[kind](tmp_path))
    first = StoreGather(store, "key", 11, "two words", 0.0)
    assert first.read() == {11: "two words"}
    second = StoreGather(store, "key", 0, "-", 0.0)
    StoreGather(store, "other", 1, "other", 0.0)
    assert first.read() == second.read() == {0: "-", 11: "two words"}


def test_a_slow_read_is_followed_by_a_long_pause():
    assert pause_after_read(time.monotonic(), 1.5) == 1.5
    assert 1.2 <= pause_after_read(time.monotonic() - 0.3, 0.02) <= pause_after_read(time.monotonic() - 60, 0.02) == 2


def test_a_rank_pauses_for_a_quarter_of_its_wait_at_most(monkeypatch):
    clock = SimpleNamespace(now=0.0, pauses=[])

    def read_slowly(*_):
        clock.now += 0.2
        return b"0 text"

    monkeypatch.setattr(store_polling, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=clock.pauses.append))
    gather = StoreGather(SimpleNamespace(append=lambda *_: None, compare_set=read_slowly), "key", 0, "text", 0.004)
    for _ in range(20):
        gather.read()
    assert clock.pauses[:3] + clock.pauses[-1:] == pytest.approx([0, 0.05, 0.1, 0.8])
