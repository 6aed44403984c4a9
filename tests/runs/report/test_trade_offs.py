from __future__ import annotations

from dataclasses import replace

from quorate.analyses.leakage_report import Leakage
from quorate.runs.report.run_record import load
from quorate.runs.report.trade_offs import trade_offs
from tests.runs.report.runs import write_run


def axes(picture):
    return [axis.title.text for axis in picture.figure.select_xaxes()]


def test_each_known_cost_has_an_axis(tmp_path):
    records = [load(write_run(tmp_path / name, bytes_per_step=count)) for name, count in (("a", 5_000), ("b", 10_000))]
    picture = trade_offs(records, ["a", "b"])
    assert axes(picture) == ["bytes sent by all (MB)"]
    assert [(point.name, *point.x, *point.y) for point in picture.figure.data] == [
        ("a", 1.0, records[0].result.accuracy),
        ("b", 2.0, records[1].result.accuracy),
    ]
    counted = [replace(each, result=replace(each.result, costs={"worker": {"samples": 5.0}})) for each in records]
    found = [Leakage({"measure": "PSNR, dB", "value": value}) for value in (20.0, 30.0)]
    assert axes(trade_offs(counted, ["a", "b"], found)) == [
        "bytes sent by all (MB)",
        "samples that a client computes",
        "recovered samples, PSNR, dB",
    ]


def test_one_finished_run_has_no_trade_off(tmp_path):
    killed = load(write_run(tmp_path / "b", status="running"))
    assert trade_offs([load(write_run(tmp_path / "a")), killed], ["a", "b"]) is None
