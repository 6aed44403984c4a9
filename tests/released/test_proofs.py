"""A proof is verified by the rules of the release that made it, and by the same rules in all of its segments.

`proofs/make_samples.py` has made the proofs with the code of each release. Claims before 0.3 lack settings of some
parts, and have their own rules for how much workers with more samples count, and for the elastic force of `easgd`.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorate.cli.proof_arguments import load_procedure, read_claim
from quorate.proofs import dispute, keys, verification
from quorate.proofs.recorder import Recording, sign_proof
from tests.commands import call

SAMPLES = Path(__file__).parent / "proofs"
RELEASES = ("v0_1", "v0_2", "v0_3", "v0_4", "v0_5", "v0_6", "v0_7", "v0_8")
NAMES = ("easgd", "error_feedback", "gossip", "parameter_server", "push_sum")
OLD = "rules: those of versions 0.1 and 0.2"


@pytest.fixture(autouse=True)
def same_machine(samples, monkeypatch):
    """Compare bits on any machine: the samples compute without rounding."""
    determinism = read_claim(Path("v0_2/gossip")).determinism
    for module in (verification, dispute):
        monkeypatch.setattr(module, "current_determinism", lambda device: determinism)


@pytest.fixture
def proof(monkeypatch, capsys):
    """Run `quorate proof`, and return its exit status and output."""

    def run(line):
        status = call(monkeypatch, "proof", *line.split())
        return status, "".join(capsys.readouterr())

    return run


def write_proof(name, rules, shift=0.0):
    """Write and sign `made`, a proof with the claim's settings of version 0.2.

    Args:
        rules: "old" or "new", for each segment.
        shift: added to the weights of the last checkpoint.
    """
    claim, new = read_claim(Path("v0_2", name)), load_procedure(f"{name}.toml", None, None)
    job, procedures = claim.job, {"new": new, "old": new.candidates(claim.job)[-1]}
    states = [new.begin(job.rand)]
    for number, each in enumerate(rules):
        states.append(procedures[each].replay(states[-1], 2 * number, 2 * number + 2, job.rand, job.every))
    states[-1] = {key: each + shift if key.endswith(".parameters") else each for key, each in states[-1].items()}
    recording = Recording(Path("made"), job, claim.determinism)
    for number, state in enumerate(states):
        recording.add(state, new.drawn(job.checkpoint_step(number), job.checkpoint_step(number + 1), job.rand))
    recording.close()
    return sign_proof(Path("made"), keys.create(Path("worker.key")))


@pytest.mark.integration
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", NAMES)
def test_an_honest_proof_is_accepted(proof, release, name):
    status, output = proof(f"verify {release}/{name} {name}.toml --nonce c0ffee --all")
    assert status == 0, output
    assert "compared bit by bit" in output
    assert (OLD in output) == (release in ("v0_1", "v0_2"))


@pytest.mark.integration
@pytest.mark.parametrize("release", ["v0_2", "v0_3"])
@pytest.mark.parametrize("name", ["easgd", "gossip"])
def test_a_challenge_is_answered_with_a_recomputed_checkpoint(proof, release, name):
    Path(release, name, "checkpoints/0000000001.safetensors").unlink()
    assert proof(f"challenge {release}/{name}")[0] == 0
    assert proof(f"open {release}/{name} challenge.json {name}.toml")[0] == 0
    before = f"--claim {release}/{name} --challenge challenge.json"
    status, output = proof(f"verify answer {name}.toml --nonce c0ffee {before} --json")
    assert status == 0, output
    assert json.loads(output).get("old_rules", False) == (release == "v0_2")


@pytest.mark.integration
@pytest.mark.parametrize("name", NAMES)
def test_a_new_proof_has_the_root_of_0_3(proof, name):
    assert proof("key worker.key")[0] == 0
    assert proof(f"record {name}.toml --key worker.key --nonce c0ffee --every 2 --out run")[0] == 0
    new, released = read_claim(Path("run/proof")), read_claim(Path("v0_3", name))
    assert (new.job, new.root) == (released.job, released.root)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["easgd", "gossip"])
@pytest.mark.parametrize(("rules", "shift"), [(("old", "old"), 1.0), (("old", "new"), 0.0), (("new", "old"), 0.0)])
def test_a_forged_proof_and_one_that_mixes_rules_are_rejected(proof, name, rules, shift):
    write_proof(name, rules, shift)
    status, output = proof(f"verify made {name}.toml --nonce c0ffee --all")
    assert status == 1
    assert output.count("give different bits") == 1


@pytest.mark.integration
def test_an_old_proof_is_rejected_if_the_recipe_changes_a_setting_that_it_lacks(proof):
    path = Path("error_feedback.toml")
    path.write_text(path.read_text().replace('"error_feedback"', '"error_feedback"\ndecay = 0.5'))
    status, output = proof(f"verify v0_2/error_feedback {path} --nonce c0ffee")
    assert status == 1
    assert "INVALID: `codec` is" in output


@pytest.mark.integration
@pytest.mark.parametrize("name", ["easgd", "gossip"])
def test_a_dispute_of_old_proofs_is_settled_by_the_old_rules(proof, name):
    write_proof(name, ("old", "old"), 1.0)
    status, output = proof(f"dispute v0_2/{name} made {name}.toml")
    assert status == 0
    assert all(each in output for each in (OLD, "step 4 of 4", f"v0_2/{name}: correct", "made: INCORRECT"))


@pytest.mark.integration
def test_a_dispute_of_proofs_with_different_rules_is_refused(proof):
    status, output = proof("dispute v0_2/gossip v0_3/gossip gossip.toml")
    assert status == 1
    assert "only one of the two proofs" in output


@pytest.mark.integration
def test_a_proof_with_the_fltrust_of_0_3_is_accepted_by_that_rule(proof):
    text = Path("error_feedback.toml").read_text().split("[[codec]]")[0]
    Path("fltrust.toml").write_text(f'{text}[aggregator]\nname = "fltrust"\nf = 1\n')
    Path("counted.toml").write_text(Path("fltrust.toml").read_text() + "count_own = true\n")
    new, counted = (load_procedure(f"{name}.toml", None, None) for name in ("fltrust", "counted"))
    claim = read_claim(Path("v0_3/error_feedback"))
    job = claim.job.model_copy(update={"declared": json.loads(json.dumps(new.declared))})
    recording, state = Recording(Path("made"), job, claim.determinism), counted.begin(job.rand)
    for number in range(3):
        recording.add(state, new.drawn(job.checkpoint_step(number), job.checkpoint_step(number + 1), job.rand))
        state = counted.replay(state, 2 * number, 2 * number + 2, job.rand, job.every) if number < 2 else state
    recording.close()
    sign_proof(Path("made"), keys.create(Path("worker.key")))
    status, output = proof("verify made fltrust.toml --nonce c0ffee --all")
    assert status == 0, output
    assert "rules: those of versions up to 0.3" in output
