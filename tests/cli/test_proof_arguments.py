from __future__ import annotations

import json
from math import inf
from types import SimpleNamespace

import pytest

from quorate.cli.proof_arguments import (
    load_procedure,
    public_key,
    require_provable,
    segment_line,
    verdict_json,
    verdict_lines,
)
from quorate.core.errors import QuorateError, RecipeError
from quorate.proofs.loop import Loop
from quorate.proofs.verification import SegmentResult, Tolerance, Verdict
from quorate.runs.proofs.recipe_procedure import RecipeProcedure
from tests.commands import RECIPES
from tests.proofs.sample_claim import CLAIM

EXAMPLE = RECIPES.parent / "examples" / "proof.py"


def test_a_training_is_a_recipe_or_a_function_that_returns_a_loop():
    assert isinstance(load_procedure(str(RECIPES / "first_run.toml"), None, None), RecipeProcedure)
    assert isinstance(load_procedure(f"{EXAMPLE}:agreed", None, None), Loop)


def test_the_number_of_workers_is_the_recipe_s_or_the_one_that_is_given():
    recipe = str(RECIPES / "first_run.toml")
    assert [load_procedure(recipe, size, None).declared["workers"] for size in (None, 3)] == [8, 3]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (str(EXAMPLE), f"hint: {EXAMPLE}:agreed"),
        (f"{EXAMPLE}:argeed", "holds no `argeed`\nhint: did you mean `agreed`?"),
        ("nowhere.toml", "there is no recipe `nowhere.toml`"),
    ],
)
def test_an_invalid_training_is_refused_with_a_suggestion(text, says):
    with pytest.raises(RecipeError) as caught:
        load_procedure(text, None, None)
    assert says in str(caught.value)


def test_a_public_key_has_64_digits():
    assert public_key("0a" * 32) == b"\n" * 32
    for text in ("0a" * 31, "xy" * 32, ""):
        with pytest.raises(QuorateError, match="is not a public key"):
            public_key(text)


def test_a_segment_is_printed_with_its_steps_and_result():
    job = CLAIM.job
    assert segment_line(job, SegmentResult(0, None)) == "steps 1 to 4: equal bits"
    assert segment_line(job, SegmentResult(2, None, 0.0123)) == "steps 9 to 10: relative distance 0.012"
    assert segment_line(job, SegmentResult(1, "no", inf)) == "steps 5 to 8: INVALID: no"


def test_an_accepted_proof_is_printed_with_the_probability_of_detection():
    lines = list(verdict_lines(CLAIM, Verdict((), (SegmentResult(0, None),), 0.4)))
    assert lines[0] == "accepted: 1 of 3 segments, 40.0% of the training, recomputed and compared bit by bit"
    assert lines[1].startswith(
        "probability of detecting a forgery: 67% if 50% of the segments were forged, 33% if 10% "
    )
    assert lines[1].endswith(", 33% if a single segment was")
    assert len(lines) == 2


def test_a_proof_that_is_accepted_within_a_tolerance_is_printed_with_its_distances():
    segments = [SegmentResult(number, None, each, exact=False) for number, each in enumerate((1e-6, 3e-4, 2e-6))]
    verdict = Verdict((), tuple(segments), 1.0, False, Tolerance(0.05, 0.1))
    lines = list(verdict_lines(CLAIM, verdict))
    assert lines[0].endswith("compared within the tolerance")
    assert lines[1] == "relative distance of weights: median 2e-06, largest 0.0003, tolerance 0.05"
    value = json.loads(verdict_json(verdict))
    assert (value["exact"], value["tolerance"]["weights"], value["parts"][1]["apart"]) == (False, 0.05, 3e-4)
    only_state = SegmentResult(0, None, rest_distance=0.01, exact=False)
    assert (
        segment_line(CLAIM.job, only_state) == "steps 1 to 4: relative distance 0, of optimizer state and buffers 0.01"
    )


def test_the_probability_of_detection_is_not_overstated():
    claim = CLAIM.model_copy(update={"job": CLAIM.job.model_copy(update={"steps": 40_000})})
    segments = tuple(SegmentResult(number, None, 1e-6, exact=False) for number in range(44))
    line = list(verdict_lines(claim, Verdict((), segments, 0.0044, False, Tolerance(0.05, 0.05))))[-1]
    assert line.startswith("probability of detecting a forgery beyond the tolerance: over 99% if 50%")
    assert line.endswith("under 1% if a single segment was")


def test_a_rejected_proof_is_printed_with_the_errors():
    assert list(verdict_lines(CLAIM, Verdict(("a", "b")))) == ["INVALID: a", "INVALID: b", "rejected"]
    value = json.loads(verdict_json(Verdict((), (SegmentResult(1, "no", inf),), 0.4, exact=False)))
    assert (value["accepted"], value["exact"], value["parts"][0]["wrong"]) == (False, False, "no")


def test_the_check_of_a_recipe_finds_what_would_keep_its_job_from_being_made(monkeypatch):
    monkeypatch.setattr(RecipeProcedure, "__init__", lambda *_: None)
    for name, value in {"steps": 4, "declared": {"rate": object()}}.items():
        monkeypatch.setattr(RecipeProcedure, name, value, raising=False)
    with pytest.raises(QuorateError, match="must be JSON values"):
        require_provable(SimpleNamespace(workers=1), None)
