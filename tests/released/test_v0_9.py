"""Files of version 0.9 open today: private parties, divided steps, replicated servers, a proof, and runs on tables.

`v0_9/make_samples.py` has made them with the code of that version. Results are compared with a tolerance, since their
last bits depend on the machine.
"""

from __future__ import annotations

import json
import runpy
from pathlib import Path

import pytest
import torch

import quorate
from quorate.cli.proof_arguments import read_claim
from quorate.core.jsonl import read_lines
from quorate.proofs import verification
from tests.commands import call

SAMPLES = Path(__file__).parent / "v0_9"
EXPECTED = json.loads((SAMPLES / "expected.json").read_text())

pytestmark = [
    pytest.mark.integration,
    pytest.mark.usefixtures("samples"),
    pytest.mark.filterwarnings(r"ignore:\w+\.csv. (read as|left out)"),
]


@pytest.fixture(autouse=True)
def without_shared_data(monkeypatch):
    monkeypatch.delenv("QUORATE_DATA", raising=False)  # it overrides the folder that a run began with


def require_predictions(run, released):
    predicted = run.predict(released["file"])
    assert predicted["prediction"] == released["predicted"]["prediction"]
    assert predicted["event_probability"] == pytest.approx(released["predicted"]["event_probability"], abs=1e-4)


@pytest.mark.parametrize("name", EXPECTED["runs"])
def test_a_finished_run_predicts_the_same_for_each_row_of_its_table(name):
    require_predictions(quorate.load(f"finished/{name}"), EXPECTED["runs"][name])


@pytest.mark.parametrize("name", EXPECTED["runs"])
def test_a_stopped_run_is_resumed_to_the_model_of_0_9(script, name):
    released = EXPECTED["runs"][name]
    before = quorate.load(f"stopped/{name}").metrics
    run = quorate.resume(f"stopped/{name}")
    assert run.metrics[:2] == before[:2]  # a run that began anew would record other times
    weights = script.list_weights(run)
    assert weights == {key: pytest.approx(values, abs=1e-4) for key, values in released["weights"].items()}
    require_predictions(run, released)


def test_a_stored_run_keeps_a_category_in_full_width_letters_apart():
    Path("new.csv").write_text("age,dose,ward\n50,1.5,A1\n50,1.5,\uff21\uff11\n", encoding="utf-8")
    narrow, wide = quorate.load("finished/full_width").predict("new.csv")["event_probability"]
    assert wide > narrow + 0.1  # the generated rows of that ward have the risk of 30 more years


def test_a_proof_with_dedicated_servers_is_accepted(monkeypatch, capsys):
    determinism = read_claim(Path("proof")).determinism  # the sample computes without rounding, on any machine
    monkeypatch.setattr(verification, "current_determinism", lambda device: determinism)
    assert call(monkeypatch, "proof", "verify", "proof", "recipes/dedicated.toml", "--nonce", "c0ffee", "--all") == 0
    assert "compared bit by bit" in "".join(capsys.readouterr())


def test_prepared_columns_give_the_same_inputs():
    inputs = quorate.PreparedColumns.load("private/columns.json").transform(EXPECTED["columns"]["rows"])
    torch.testing.assert_close(inputs, torch.tensor(EXPECTED["columns"]["inputs"]))


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_checkpoint_of_divided_steps_is_resumed_at_its_clock(script):
    path = Path("recipes/divided_loop.py")  # a copy, which gets the upgrade step: a stream has no `divide`
    # Without it, both workers take the same batches by their index.
    path.write_text(path.read_text().replace('"divide": 2, ', '"accept": ["same batches"], '))
    resumed = script.run_divided("resume")
    for program, released in EXPECTED["divided"].items():
        first = resumed[program]["first"]
        last = resumed[program]["last"]
        assert first["clock"] == first["scheduled"] == released["first"]["clock"]
        assert first["weights"] == released["first"]["weights"]
        assert last["clock"] == last["scheduled"] == released["last"]["clock"]
        assert last["loss"] < 1.01 * released["last"]["loss"] < first["loss"]

    # Workers that average their gradients end with the model of plain PyTorch.
    loop = runpy.run_path("recipes/divided_loop.py")
    model, optimizer, scheduler = loop["create"]()
    for _ in range(loop["EPOCHS"]):
        loop["train_epoch"](model, optimizer, scheduler, iter)
    weights = torch.tensor(resumed["synchronous_sgd"]["last"]["weights"])
    torch.testing.assert_close(weights, model.weight.detach(), rtol=0, atol=1e-5)


def compute_epsilon(ledger):
    """Return what the lines of a ledger have spent at a delta of 1e-4, according to `dp-accounting`."""
    import dp_accounting

    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for line in ledger:
        if "noise_multiplier" in line:
            noise = dp_accounting.GaussianDpEvent(line["noise_multiplier"])
            rate = line["drawn"] / line["among"] if "drawn" in line else 1.0
            accountant.compose(dp_accounting.PoissonSampledDpEvent(rate, noise))
    return accountant.get_epsilon(1e-4)


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_private_parties_resume_with_their_columns_and_all_that_they_have_spent(script):
    script.run_parties("finish")
    columns = json.loads((SAMPLES / "private/columns.json").read_text())
    for name in script.PARTIES:
        before = read_lines(SAMPLES / f"{name}-home/privacy.jsonl")
        after = read_lines(Path(f"{name}-home/privacy.jsonl"))
        assert after[: len(before)] == before
        assert compute_epsilon(before) < 2.5
        assert compute_epsilon(after) == pytest.approx(3, abs=0.02)  # a party that forgot its steps would spend more
        assert json.loads(Path(f"{name}-columns.json").read_text()) == columns  # not computed again, with new noise

        (record,) = Path(f"{name}-home/reports").glob("*.json")
        assert json.loads(record.read_text()) == json.loads((SAMPLES / record).read_text()) | {"starts": 2}
        assert "has not ended yet" in (SAMPLES / record).with_suffix(".html").read_text()
        assert "has not ended yet" not in record.with_suffix(".html").read_text()
