"""Each feature for trust, with each form of data and model, equals the run on tensors or is refused by `check`.

CI runs one form for each feature; `QUORATE_ALL_CASES=1` runs all cells.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import tomli_w
import torch
from torch.nn.functional import cross_entropy

import quorate
from quorate import proofs
from quorate.analyses.privacy_audit import attacks
from quorate.analyses.privacy_audit.audit import audit
from quorate.proofs.response import Proof
from quorate.proofs.store import read_tensors
from quorate.proofs.verification import verify
from quorate.runs.run import load_recipe
from quorate.training.gradient import apply
from tests.commands import call, refusal
from tests.conformance import trust_forms
from tests.conformance.trust_forms import FORMS, make_data, make_model
from tests.proofs.loops import SIGNER

pytestmark = pytest.mark.filterwarnings(
    "ignore::quorate.core.errors.QuorateWarning", "ignore:There is a performance drop"
)


def steps(name="synchronous_sgd", **settings):
    return {"program": {"name": name, "steps": 4, "batch": 4, **settings}}


def rounds(**settings):
    program = {"name": "federated", "rounds": 2, "cohort": 4, "batch": "full", **settings}
    return {"program": program, "comparison": {"clients": 0}}


def noise(kind, **settings):
    return rounds() | {"privacy": {"clip_norm": 0.1, "noise_multiplier": 0.5, "noise": kind, **settings}}


FLIP = {"attack": {"name": "label_flip"}}
FEATURES = {
    "proof": steps(),
    "loop_proof": {},
    "leakage": rounds(),
    "encrypted_proofs": rounds(rounds=1) | {"privacy": {"secure_aggregation": "encrypted_proofs"}},
    "audits": rounds(audits=4) | FLIP,
    "masked_audits": rounds(audits=2) | {"privacy": {"secure_aggregation": True}},
    "audited_local_sgd": steps("audited_local_sgd", tau=2, check=1.0) | FLIP,
    "reactive_sgd": steps("reactive_sgd") | FLIP,
    **{
        name: steps("coded_sgd") | {"code": {"name": name}, "workers": 3} | FLIP
        for name in ("repetition", "cyclic", "detox")
    },
    "label_flip": steps() | FLIP | {"adversary": {"f": 2}},
    "backdoor": rounds() | {"attack": {"name": "backdoor", "size": 1, "boost": 1.0}},
    "alie": steps() | {"attack": {"name": "alie"}, "aggregator": {"name": "median", "f": 1}},
    "dp_sgd": rounds(batch=5) | {"privacy": {"example_clip_norm": 0.5, "example_noise_multiplier": 0.5}},
    "central_noise": noise("central"),
    "local_noise": noise("local"),
    "tree_noise": noise("tree"),
    "distributed_noise": noise("distributed", secure_aggregation=True),
    "pairwise": rounds() | {"privacy": {"secure_aggregation": "pairwise"}},
    "homomorphic": rounds(rounds=1) | {"privacy": {"secure_aggregation": "homomorphic"}},
    "int8": rounds() | {"codec": [{"name": "int8"}]},
}
REFUSED = {
    ("encrypted_proofs", "bfloat16"): "model.float()",
    **{("backdoor", form): "the attack changes inputs" for form in ("two_inputs", "ragged", "offsets")},
    **{
        ("encrypted_proofs", form): "encrypted proofs can't check this model"
        for form in ("two_inputs", "ragged", "offsets", "augmented", "frozen", "lora")
    },
}
QUICK = [("loop_proof", "lora"), ("loop_proof", "augmented"), ("dp_sgd", "offsets"), ("label_flip", "ragged")]
CELLS = [(feature, FORMS[number % len(FORMS)]) for number, feature in enumerate(FEATURES)]
CELLS += [("leakage", "ragged"), ("backdoor", "dict"), ("backdoor", "ragged"), ("int8", "bfloat16")]
if os.environ.get("QUORATE_ALL_CASES") == "1":
    CELLS = [(feature, form) for feature in FEATURES for form in FORMS]


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("QUORATE_DATA", raising=False)  # without it, `check` tolerates data that are missing


def write_recipe(feature, form, plain=False):
    path = Path("plain.toml" if plain else "form.toml")
    task = {"name": f"{trust_forms.__file__}:task", "form": form, "plain": plain}
    common = {"workers": 4, "task": task, "optimizer": {"name": "sgd", "lr": 0.3}, "diagnosis": {"trials": 0}}
    path.write_text(tomli_w.dumps(common | FEATURES[feature]))
    return path


def assert_equal(found, expected, form):
    """Compare two models; one in bfloat16 may differ from float32 by its rounding."""
    torch.testing.assert_close(found, expected, rtol=0, atol=0.01 if form == "bfloat16" else 1e-5, check_dtype=False)


def step(model, optimizer, x, y):
    optimizer.zero_grad()
    cross_entropy(apply(model, x), y).backward()
    optimizer.step()


def set_up(form, plain=False):
    model = make_model(form, plain)
    return model, torch.optim.SGD(model.parameters(), lr=0.3)


def compare_loop_proof(form):
    given = {"steps": 4, "batch": 40, "initialize": "keep"}
    model, optimizer = set_up(form)
    with proofs.record(model, optimizer, make_data(form), out="proof", signer=SIGNER, every=2, **given) as batches:
        for x, y in batches:
            step(model, optimizer, x, y)
    agreed = proofs.Loop(*set_up(form), make_data(form), step, **given)
    proof = Proof(Path("proof"), agreed)
    assert verify(proof.claim, proof, range(2), agreed).accepted
    expected, optimizer = set_up(form, plain=True)
    data = make_data(form, plain=True)
    for _ in range(4):
        step(expected, optimizer, data.x, data.y)
    assert_equal(model.state_dict(), expected.state_dict(), form)


def compare_proof(form, recipe, plain, monkeypatch):
    assert call(monkeypatch, "proof", "key", "key") == 0
    assert (
        call(monkeypatch, "proof", "record", recipe, "--key", "key", "--nonce", "ab", "--every", 2, "--out", "run") == 0
    )
    assert call(monkeypatch, "proof", "verify", "run/proof", recipe, "--nonce", "ab", "--all") == 0
    seed = Proof(Path("run/proof"), None).claim.job.rand.seed
    expected = quorate.simulate(plain, seed=seed).model.state_dict()
    assert_equal(read_tensors(Path("run/parameters.safetensors")), expected, form)


def measure_leakage(recipe):
    findings = audit(load_recipe(recipe, None, None, None), Path(recipe.stem), None).findings
    return {(each["party"], each["attack"], each["target"], each["measure"]): each["value"] for each in findings}


def compare_leakage(form, recipe, plain, monkeypatch):
    monkeypatch.setattr(attacks, "_STEPS", 2)
    monkeypatch.setattr(attacks, "_SHADOWS", 8)
    found = measure_leakage(recipe)
    expected = measure_leakage(plain)
    assert found.keys() == expected.keys()
    for key, value in expected.items():
        if form != "augmented" or not key[2].startswith("a row"):  # there, the true rows have other signs
            assert found[key] == pytest.approx(value, rel=0.1 if form == "bfloat16" else 1e-3), key


@pytest.mark.slow
@pytest.mark.parametrize(
    ("feature", "form"),
    QUICK + [pytest.param(*each, marks=pytest.mark.integration) for each in CELLS if each not in QUICK],
)
def test_cell_equals_the_run_on_tensors_or_is_refused(feature, form, monkeypatch, capsys):
    if feature == "loop_proof":
        compare_loop_proof(form)
        return
    recipe = write_recipe(feature, form)
    plain = write_recipe(feature, form, plain=True)
    if (feature, form) in REFUSED:
        assert REFUSED[feature, form] in refusal(monkeypatch, capsys, "check", recipe)
        return
    options = ["--proof"] if feature == "proof" else []
    assert call(monkeypatch, "check", recipe, *options) == 0, capsys.readouterr().err
    if feature == "proof":
        compare_proof(form, recipe, plain, monkeypatch)
    elif feature == "leakage":
        compare_leakage(form, recipe, plain, monkeypatch)
    else:
        assert_equal(quorate.simulate(recipe).model.state_dict(), quorate.simulate(plain).model.state_dict(), form)


@pytest.mark.integration
@pytest.mark.parametrize("feature", ["proof", "audits", "repetition", "audited_local_sgd"])
def test_samples_that_cannot_be_read_again_are_refused(feature, monkeypatch, capsys):
    options = ["--proof"] if feature == "proof" else []
    assert "a sample differs" in refusal(monkeypatch, capsys, "check", write_recipe(feature, "unseeded"), *options)
