"""Runs in W&B's offline mode, read back from their run files."""

import json
import os
import struct
from pathlib import Path
from unittest import mock

import pytest

import quorate
from quorate.core.errors import QuorateWarning
from tests.runs.trackers.support import RECIPE, recorded, stop, without_times

pytestmark = pytest.mark.processes
BLOCK, HEADER = 32768, 7


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A function that returns the records of each run file whose name has an ID."""
    folder = tmp_path_factory.mktemp("wandb")
    places = dict.fromkeys(("WANDB_DIR", "WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"), str(folder))
    with mock.patch.dict(os.environ, places, WANDB_MODE="offline", WANDB_ERROR_REPORTING="false"):
        import wandb

        yield lambda run_id: [read_records(path) for path in sorted(folder.glob(f"wandb/offline-*/*{run_id}.wandb"))]
        wandb.teardown()


def read_records(path):
    """Read a run file: protocol buffers in LevelDB's log format."""
    from wandb.proto.wandb_internal_pb2 import Record

    content, at, data, records = path.read_bytes(), HEADER, b"", []
    while at + HEADER <= len(content):
        if BLOCK - at % BLOCK < HEADER:
            at += BLOCK - at % BLOCK
            continue
        _, length, kind = struct.unpack_from("<IHB", content, at)
        data, at = data + content[at + HEADER : at + HEADER + length], at + HEADER + length
        if kind in (1, 4):  # a whole record, or its last fragment
            records.append(Record.FromString(data))
            data = b""
    return records


def history(records):
    rows = [
        {item.key or item.nested_key[0]: json.loads(item.value_json) for item in each.history.item} for each in records
    ]
    return sorted(
        (name, row["step"], value)
        for row in rows
        for name, value in row.items()
        if name != "step" and not name.startswith("_")
    )


def exit_codes(records):
    return [each.exit.exit_code for each in records if each.HasField("exit")]


def tracked_id(folder):
    return json.loads(next(Path(folder, "trackers").iterdir()).read_text())["id"]


def test_the_run_file_holds_the_metrics_and_settings_of_the_run_folder_and_no_more(files):
    quorate.run(RECIPE, out="whole", track="wandb")
    (records,) = files(tracked_id("whole"))
    assert (history(records), exit_codes(records)) == (recorded(Path("whole")), [0])
    run = next(each.run for each in records if each.HasField("run"))
    assert (run.project, run.display_name) == ("quorate", "whole")
    assert {item.key: item.value_json for item in run.config.update}["optimizer.lr"] == "0.1"
    assert not {each.WhichOneof("record_type") for each in records} & {"output_raw", "stats", "files"}


def test_a_killed_run_is_continued_under_its_id(files):
    stop("wandb")
    quorate.resume("run", track="wandb")
    records = [record for file in files(tracked_id("run")) for record in file]
    assert exit_codes(records) == [255, 0]
    assert without_times(history(records)) == without_times(recorded(Path("run")))


def test_an_open_run_is_used_and_left_open(files):
    import wandb

    from quorate.runs.trackers.wandb import _ONLY_METRICS

    with wandb.init(config={"seed": "mine"}, settings=wandb.Settings(**_ONLY_METRICS)) as own:
        quorate.run(RECIPE, out="inside", track="wandb")
        quorate.compare(RECIPE, track="wandb")  # whose run is a separate one
        with pytest.warns(QuorateWarning, match="already holds another training"):
            quorate.run(RECIPE, seed=1, track="wandb")
        assert wandb.run is own
        assert (own.config["seed"], own.config["optimizer.lr"]) == ("mine", 0.1)
        own.log({"step": 99, "later": 1})
    assert history(files(own.id)[0]) == sorted([*recorded(Path("inside")), ("later", 99, 1)])
