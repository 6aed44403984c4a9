"""An honest server passes its audit; a deviation is found with its round and client."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file, save_file

from quorate.core.errors import DataError, QuorateError, RunError
from quorate.proofs.commitments import CLIENT_FILE, FILE, CommittedRound, read
from quorate.runs.federation.round_archive import archive_path
from quorate.runs.proofs.server_audit import audit
from tests.proofs.served import CLIENT, RECIPE, ROUND, dropped, half_samples, same, scaled, serve

TO_CLIENTS = RECIPE.replace('"replies"', '"digests"')
PROGRAMS = {
    "averages": RECIPE,
    "Adam and a median": RECIPE + '[outer_optimizer]\nname = "adam"\n[aggregator]\nname = "median"\nf = 1\n',
    "codecs": RECIPE + '[[codec]]\nname = "error_feedback"\n[[codec]]\nname = "top_k"\nratio = 0.2\n',
    "scaffold": RECIPE + '[algorithm]\nname = "scaffold"\n',
    "late ones": RECIPE.replace("cohort = 4", 'cohort = 4\nlate = "buffer"\ndeadline = 0.005')
    + '[cluster]\nseconds_per_sample = {name = "lognormal", median = 2e-5, sigma = 1.0}\n',
    "asynchronous": RECIPE.replace('"federated"', '"fed_buff"').replace("cohort = 4", "concurrency = 4\nbuffer = 2")
    + '[cluster]\nseconds_per_sample = {name = "lognormal", median = 2e-5, sigma = 1.0}\n',
}


@pytest.fixture(scope="module")
def honest(tmp_path_factory):
    return serve(tmp_path_factory.mktemp("served") / "run")


def found(run, **settings):
    return [(each.round, each.client, each.problem) for each in audit(run, **settings).findings]


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_an_honest_server_passes(name, tmp_path):
    run = serve(tmp_path / "run", text=PROGRAMS[name])
    report = audit(run)
    assert report.findings == ()
    assert report.rounds == report.steps == 4
    assert report.replies == report.client_records > 5
    if name in ("late ones", "asynchronous"):
        assert any(each.round < line.round for line in read(run / FILE, CommittedRound) for each in line.replies)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("used", "published", "weights", "says"),
    [
        (dropped, dropped, 1.0, "its reply was accepted, but is in no model"),
        (scaled(-1.0), scaled(-1.0), 1.0, "its reply was altered: its tensors have another digest"),
        (half_samples, half_samples, 1.0, "its reply was altered: its numbers are"),
        (half_samples, same, 0.25, "its reply has the weight"),
    ],
    ids=["dropped", "altered", "fewer samples", "down-weighted"],
)
def test_a_forged_commitment_is_detected_by_the_client_s_records(used, published, weights, says, tmp_path):
    run = serve(tmp_path / "run", used, published, weights, TO_CLIENTS)
    found_here = found(run)
    assert {(round, client) for round, client, _ in found_here} == {(ROUND, CLIENT)}
    assert any(problem.startswith(says) for *_, problem in found_here)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("used", "says"),
    [
        (dropped, "its reply is missing in the model"),
        (half_samples, "its reply has another weight in the model"),
        (scaled(-1.0), "its reply was scaled before the aggregation"),
    ],
    ids=["dropped", "down-weighted", "reversed"],
)
def test_a_wrong_step_with_an_honest_commitment_is_detected_by_recomputing_it(used, says, tmp_path):
    run = serve(tmp_path / "run", used)
    assert found(run) == [(ROUND, CLIENT, says)]
    shutil.rmtree(run / "replies")
    assert found(run) == []


@pytest.mark.integration
def test_an_aggregator_that_refuses_fewer_replies_does_not_stop_the_audit(tmp_path):
    def doubled(replies):
        return [replace(each, messages={"update": (2 * each.message("update")[0],)}) for each in replies]

    run = serve(tmp_path / "run", doubled, text=RECIPE + '[aggregator]\nname = "krum"\nf = 0\nnearest = 3\n')
    assert [round for round, *_ in found(run)] == [ROUND]


@pytest.mark.integration
def test_an_error_that_no_single_client_explains_is_reported_for_the_round(tmp_path):
    def confused(replies):
        others = [*replies[1:], replies[0]]
        return [replace(each, messages=other.messages) for each, other in zip(replies, others, strict=True)]

    assert found(serve(tmp_path / "run", confused)) == [(ROUND, None, "the model is not the result of its replies")]


@pytest.mark.integration
def test_rounding_errors_pass_only_with_a_tolerance(tmp_path):
    run = serve(tmp_path / "run", scaled(1 + 1e-5))
    assert [round for round, *_ in found(run)] == [ROUND]
    assert found(run, tolerance=1e-3) == []


def lines_of(run):
    return (run / FILE).read_text().splitlines(keepends=True)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda lines: lines[:2] + lines[3:], "it is missing; the next line is round 4"),
        (
            lambda lines: [*lines[:2], lines[2].replace('"client":2', '"client":4'), *lines[3:]],
            "its replies do not match",
        ),
        (lambda lines: [lines[0].replace('"total":', '"total":1'), *lines[1:]], "the weights of its replies"),
    ],
    ids=["a round is missing", "another client", "another total"],
)
def test_commitments_that_were_altered_are_detected(change, says, honest, tmp_path):
    run = shutil.copytree(honest, tmp_path / "run", ignore=shutil.ignore_patterns("replies"))
    (run / FILE).write_text("".join(change(lines_of(run))))
    assert any(says in problem for *_, problem in found(run))


def test_archived_replies_and_the_final_model_must_match_the_commitments(honest, tmp_path):
    run = shutil.copytree(honest, tmp_path / "run")
    held = load_file(archive_path(run, 2))
    held["replies.1.update.0"][0] += 1
    save_file(held, archive_path(run, 2))
    final = load_file(run / "parameters.safetensors")
    save_file({name: tensor + 1 for name, tensor in final.items()}, run / "parameters.safetensors")
    findings = found(run)
    assert (2, read(run / FILE, CommittedRound)[1].replies[1].client) in {each[:2] for each in findings}
    assert findings[-1] == (4, None, "its model is not the final model of the run")


def test_client_records_can_be_given_file_by_file(honest, tmp_path):
    mine = tmp_path / "mine.jsonl"
    mine.write_text(
        "".join(line for line in (honest / CLIENT_FILE).read_text().splitlines(True) if '"client":1' in line)
    )
    report = audit(honest, [mine, mine])
    assert 0 < report.client_records <= 4
    with pytest.raises(RunError, match="does not exist"):
        audit(honest, [tmp_path / "theirs"])


def test_a_run_without_commitments_and_damaged_files_are_refused(honest, tmp_path):
    run = shutil.copytree(honest, tmp_path / "run")
    archive_path(run, 4).write_bytes(b"\xff" * 100)
    with pytest.raises(QuorateError, match=r"round-00000004.safetensors` is missing or damaged"):
        audit(run)
    save_file({"parameters": torch.zeros(3)}, archive_path(run, 4))
    with pytest.raises(QuorateError, match="has no"):
        audit(run)
    (run / FILE).write_text("".join(lines_of(run)).replace('"client":2', '"client":2000000'))
    with pytest.raises(DataError, match="has a reply of client 2000000, but there are 5"):
        audit(run)
    (run / FILE).unlink()
    with pytest.raises(RunError, match=r"has no commitments of a server\nhint: commitments = .digests. in"):
        audit(run)
