"""The server is killed before a write or send, and started again: nothing may show that it was.

A run has a first round, with the set-up of secure aggregation, a second one, and the final evaluation.
By default, all points of the second round are tried with central noise, and some with each other kind. This tries all
points of all kinds, and prints how many there are:

    QUORATE_ALL_CRASH_POINTS=1 pytest -s -m slow tests/engines/grpc/test_crash_points.py
"""

from __future__ import annotations

import os
import shutil
from collections import defaultdict

import pytest
import torch

from quorate.core.jsonl import read_lines
from tests.engines.federation_lab import create_identities, run
from tests.engines.grpc.crash_lab import CrashLab, Point
from tests.engines.grpc.unequal_sites import averaged, data_folders, recipe, trained
from tests.privacy.conftest import openfhe  # noqa: F401

SIZES = (21, 34, 400)
NOISE = {"clip_norm": 2.0, "noise_multiplier": 1e-3}  # no update is clipped, and the model is near that without noise
SECURE = {"program": {"cohort": 3, "quorum": 3}, "record": {"commitments": "digests"}}
NOISY = {"program": {"cohort": 3}, "record": {"commitments": "digests"}}
KINDS = {
    "key_holders": SECURE | {"privacy": {"secure_aggregation": "key_holders"}},
    "pairwise": SECURE | {"privacy": {"secure_aggregation": "pairwise"}},
    "homomorphic": SECURE | {"privacy": {"secure_aggregation": "homomorphic"}},
    "openfhe": SECURE | {"privacy": {"secure_aggregation": {"name": "homomorphic", "library": "openfhe"}}},
    "encrypted_proofs": SECURE | {"privacy": {"secure_aggregation": "encrypted_proofs"}},
    "central": NOISY | {"privacy": NOISE, "selection": {"name": "poisson"}},
    "tree": NOISY | {"privacy": NOISE | {"noise": "tree"}},
}
ROUNDS = ("first", "second", "evaluation")
SWEEPS = [(kind, name) for kind in KINDS for name in ROUNDS]
RESULT_STORED = "REPLACE INTO facts 'prepared'"
COMMITTED = "REPLACE INTO facts 'commit'"


class Runs:
    """Runs of one recipe, which are compared with the undisturbed one."""

    def __init__(self, folder, kind):
        self.folder, self.recipe, self.noisy = folder, recipe(**KINDS[kind]), kind in ("central", "tree")
        self.identities, self.data = create_identities(folder, 3), data_folders(folder, SIZES)
        self.undisturbed, self.result = self.run(None)

    def run(self, point):
        lab = CrashLab(self.folder / ("killed" if point else "undisturbed"), self.identities, point)
        shutil.rmtree(lab.folder, ignore_errors=True)
        result = run(lambda: lab.run(self.recipe, self.data))
        where = lab.disk / "run"
        expected = averaged([SIZES] * 2, weighted=not self.noisy)
        torch.testing.assert_close(trained(where), expected, rtol=0, atol=1e-2 if self.noisy else 1e-6)
        assert [(line["step"], line["clients"]) for line in read_lines(where / "metrics.jsonl")] == [(1, 3), (2, 3)]
        rounds = [(line["round"], line["accepted"], line["refused"]) for line in read_lines(where / "rounds.jsonl")]
        assert rounds == [(1, [0, 1, 2], []), (2, [0, 1, 2], [])]
        assert [line["round"] for line in read_lines(where / "commitments.jsonl")] == [1, 2]
        return lab, result

    def kill_at(self, point):
        """Check a run whose server is killed at a point; return False if this run has not had the point."""
        lab, result = self.run(point)
        if not lab.at_kill.exists():
            return False
        if self.noisy:
            require_charged(releases([lab.at_kill], lab.requests_before_kill), lab.at_kill)
            require_charged(releases([lab.at_kill, lab.disk], lab.requests), lab.disk)
        else:
            assert result["parameters_sha256"] == self.result["parameters_sha256"]
        return True


def releases(disks, requests):
    """Return the different versions of each round's result that could be seen, by the round from 0, and by where."""
    found = defaultdict(set)
    for request in requests:
        if request.round > 0:
            found[request.round - 1, "request"].add(request.chunks)
    for disk in disks:
        for line in read_lines(disk / "run" / "metrics.jsonl"):
            found[line["step"] - 1, "metrics"].add(line["step_norm"])
        for line in read_lines(disk / "run" / "commitments.jsonl"):
            found[line["round"] - 1, "commitment"].add(line["after"])
        if (disk / "run" / "parameters.safetensors").exists():
            found[1, "file"].add(tuple(trained(disk / "run")["bias"].tolist()))
    return found


def require_charged(found, disk):
    """The ledger counts all charges of a round as one release, so there must be one only."""
    charged = {line.get("round") for line in read_lines(disk / "identities" / "privacy.jsonl")}
    assert {round for round, _ in found} <= charged
    assert {key: len(versions) for key, versions in found.items()} == dict.fromkeys(found, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "points"),
    [
        ("key_holders", [Point(0, "send ask train", 2), Point(1, "send ask sum", 1), Point(0, COMMITTED, 1)]),
        ("pairwise", [Point(1, "send ask shares", 5), Point(1, RESULT_STORED, 1), Point(0, COMMITTED, 1)]),
        ("homomorphic", [Point(1, "send ask sum", 1)]),
        ("encrypted_proofs", [Point(1, "send ask verdicts", 1), Point(1, RESULT_STORED, 1)]),
        ("central", [Point(0, RESULT_STORED, 1), Point(0, COMMITTED, 1), Point(1, "send ask train", 2)]),
    ],
)
def test_a_kill_at_some_points_changes_nothing(tmp_path, kind, points):
    runs = Runs(tmp_path, kind)
    for point in points:
        assert runs.kill_at(point)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("kind", "name"), SWEEPS if os.environ.get("QUORATE_ALL_CRASH_POINTS") else [("central", "second")]
)
def test_a_kill_at_any_point_changes_nothing(tmp_path, request, kind, name):
    round = ROUNDS.index(name)
    if kind == "openfhe":
        request.getfixturevalue("openfhe")
    runs, missed = Runs(tmp_path, kind), []
    # A kill before a file of the run is synced leaves the same files as one at the next point.
    points = [point for point in runs.undisturbed.points if point.round == round and "sync run/" not in point.what]
    for point in points:
        try:
            # Who is the last key holder to reply, and so is not needed, differs between runs.
            missed += [] if any(runs.kill_at(point) for _ in range(3)) else [point]
        except BaseException as error:
            error.add_note(f"killed at {point}")
            raise
    print(f"{kind}, round {round}: killed at {len(points) - len(missed)} points; not reached again: {missed}")
    assert len(missed) <= len(points) // 10


@pytest.mark.integration
def test_the_result_of_a_round_is_on_the_disk_before_anything_is_recorded_or_sent_of_it(tmp_path):
    """A kill can't show this: only a power failure loses what is written, but not synced."""
    order = [point.what for point in Runs(tmp_path, "pairwise").undisturbed.points]
    first = order.index("sync run/federation/.state.safetensors.part")
    assert order[first + 1 : first + 4] == [
        "rename to run/federation/state.safetensors",
        "sync run/federation",
        RESULT_STORED,
    ]
    recorded = [place for place, what in enumerate(order) if what.startswith("append to")]
    next_request = order.index("send ask keys", first)
    assert order.index(RESULT_STORED) < recorded[0] < recorded[2] < order.index(COMMITTED) < next_request
    assert order[:first].count("send ask keys") == 3
