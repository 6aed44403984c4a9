from __future__ import annotations

import os

import pytest
import torch

from quorate.core.errors import DataError
from quorate.proofs.store import CheckpointStore, read_tensors


def state(number: int) -> dict[str, torch.Tensor]:
    return {"weights/x": torch.full((500,), 1 + number / 1000), "rest/n": torch.tensor(number)}


def fill(store: CheckpointStore, count: int = 20) -> None:
    for number in range(count):
        store.write(number, state(number), last=number == count - 1)


@pytest.mark.integration
@pytest.mark.parametrize("compress", [False, True])
def test_written_files_round_trip(compress, tmp_path):
    fill(CheckpointStore(tmp_path, None, compress))
    store = CheckpointStore(tmp_path)
    assert store.numbers == list(range(20))
    for number in range(20):
        held = store.read(number, state(0))
        assert all(torch.equal(held[name], each) for name, each in state(number).items())


def test_differences_take_less_space(tmp_path):
    for number in range(8):
        moved = {"weights/x": torch.linspace(1, 2 + number / 1e6, 50_000)}
        CheckpointStore(tmp_path / "a").write(number, moved)
    store = CheckpointStore(tmp_path / "b", None, compress=True)
    for number in range(8):
        store.write(number, CheckpointStore(tmp_path / "a").read(number))
    assert CheckpointStore(tmp_path / "b").bytes < 0.8 * CheckpointStore(tmp_path / "a").bytes


@pytest.mark.parametrize("compress", [False, True])
def test_stays_within_the_disk_limit_and_keeps_both_ends(compress, tmp_path):
    store = CheckpointStore(tmp_path, 10_000, compress)
    fill(store)
    assert store.bytes <= 10_000
    assert {0, 19} < set(store.numbers)
    for number in store.numbers:
        assert int(store.read(number)["rest/n"]) == number
    assert store.latest_up_to(18) in store.numbers


def test_missing_and_damaged_files_are_named(tmp_path):
    store = CheckpointStore(tmp_path, None, compress=True)
    fill(store, 4)
    with pytest.raises(DataError, match=r"checkpoint 9 in .* is missing"):
        store.read(9)
    base = tmp_path / "0000000000.safetensors"
    content = base.read_bytes()
    base.write_bytes(content[:100])
    with pytest.raises(DataError, match="truncated or damaged"):
        store.read(1)
    base.unlink()
    with pytest.raises(DataError, match="is a difference from checkpoint 0, which is missing"):
        store.read(1)
    with pytest.raises(DataError, match="has no checkpoint up to 0"):
        store.latest_up_to(0)


def test_links_pipes_and_long_files_are_not_read(tmp_path):
    fill(CheckpointStore(tmp_path), 1)
    path = tmp_path / "0000000000.safetensors"
    os.symlink(path, tmp_path / "0000000001.safetensors")
    assert CheckpointStore(tmp_path).numbers == [0]
    with pytest.raises(DataError, match="not a regular file"):
        read_tensors(tmp_path / "0000000001.safetensors")
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(DataError, match="not a regular file"):
        read_tensors(tmp_path / "pipe")
    with path.open("ab") as file:
        file.truncate(1 << 30)  # sparse
    with pytest.raises(DataError, match="too many for a checkpoint of this training"):
        read_tensors(path, state(0))


def test_tensors_do_not_change_with_their_file(tmp_path):
    fill(CheckpointStore(tmp_path), 2)
    one, other = tmp_path / "0000000000.safetensors", tmp_path / "0000000001.safetensors"
    held = read_tensors(one)
    with one.open("r+b") as file:
        file.write(other.read_bytes())
    assert all(torch.equal(held[name], each) for name, each in state(0).items())


def test_incomplete_files_of_a_killed_process_are_deleted(tmp_path):
    fill(CheckpointStore(tmp_path), 3)
    (tmp_path / ".0000000003.safetensors.123.part").write_bytes(b"half")
    CheckpointStore(tmp_path).forget_from(2)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["0000000000.safetensors", "0000000001.safetensors"]
