from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import HashStore

from quorate.core.errors import RunError
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import parse
from quorate.runs.resuming.folder_copies import publish, receive_run_folder

RECIPE = 'task = {name = "digits"}\nprogram = {name = "synchronous_sgd", steps = 2}\noptimizer = {name = "adam"}'


def start_three_machines(folder):
    """Return each rank's error."""
    store = HashStore()
    publish(folder / "0", store)
    with ThreadPoolExecutor(3) as pool:
        ranks = [pool.submit(receive_run_folder, store, rank, 3, 60, folder / str(rank)) for rank in range(3)]
        return [each.exception() for each in ranks]


@pytest.mark.integration
@pytest.mark.parametrize("has_record", [True, False])
def test_all_ranks_refuse_a_machine_with_the_folder_of_another_run(has_record, tmp_path):
    run_folder.create(tmp_path / "0", parse(RECIPE, "new", tmp_path), "processes", 3, None, {})
    for _ in range(2):  # the second time, the copies exist
        assert start_three_machines(tmp_path) == [None] * 3
    stale = tmp_path / "2"
    run_folder.update(stale, {"started": "2020-01-01T00:00:00+00:00"})
    (stale / "checkpoints").mkdir()
    (stale / "checkpoints/old.safetensors").touch()
    if not has_record:
        (stale / "run.json").unlink()
    before = {path: path.read_bytes() for path in stale.glob("*.*")}
    for error in start_three_machines(tmp_path):
        assert isinstance(error, RunError)
        assert "machine of rank 2" in str(error)
    assert {path: path.read_bytes() for path in stale.glob("*.*")} == before
