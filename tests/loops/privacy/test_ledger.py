"""A party's ledger: where it is found, what counts in it, and what its officer decides."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import ExitStack, contextmanager
from importlib import import_module
from math import sqrt
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from typer.testing import CliRunner

import quorate
from quorate.cli.commands import application
from quorate.core.errors import DataError, RunError
from quorate.loops.federation.member.home import open_account
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.member.ledgers import OwnLedger
from quorate.loops.federation.worker.opacus_ledger import OpacusLedger
from quorate.privacy.differential import accounting
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.ledger import Charge, Ledger
from tests.loops.privacy.runs import DELTA, add_up, compute_outside_epsilon, read_charges

STEP = Release(4.0, "poisson", 1, 4)
HOME = Path("north-home/privacy.jsonl")
RELEASED = Path(__file__).parents[2] / "released/v0_9"


@pytest.fixture(autouse=True)
def own_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def invite(name="north", file=None, federation="net"):
    bundle = Path(file or f"{name}.json")
    return Invitation(SimpleNamespace(name=name, federation=federation, ca=federation.encode(), bundle=bundle), False)


@contextmanager
def opened(invitation=None, epsilon=3, delta=DELTA, **privacy):
    with ExitStack() as stack:
        yield open_account(quorate.DifferentialPrivacy(epsilon, delta, **privacy), invitation or invite(), stack)


def spend(invitation=None, steps=4, **privacy):
    with opened(invitation, **privacy) as account:
        for _ in range(steps):
            account.charge(STEP, 3, "step")
        return account.compute_epsilon()


def outside(steps, noise=4.0):
    return pytest.approx(compute_outside_epsilon(((noise, 0.25, steps),)), abs=0.006)


def forget_machine():
    shutil.rmtree(os.environ["XDG_STATE_HOME"])


def command(*words):
    result = CliRunner().invoke(application("ledger"), ["ledger", *map(str, words)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize(
    ("releases", "delta"),
    [({STEP: 12, Release(12.0): 1}, 1e-5), ({Release(2.0, "poisson", 1, 100): 2000}, 1e-7)],
)
def test_the_quick_bound_is_just_above_the_accountant_of_dp_accounting(releases, delta):
    library = accounting.import_accounting()
    accountant = library.pld.PLDAccountant(value_discretization_interval=2e-4)
    for each, times in releases.items():
        gaussian = library.GaussianDpEvent(each.noise_multiplier)
        accountant.compose(library.PoissonSampledDpEvent(each.drawn / each.among, gaussian), times)
    assert 0.9998 < accounting.bound_epsilon(releases, delta) / accountant.get_epsilon(delta) < 1.003


@pytest.mark.promise
@pytest.mark.parametrize(
    ("second", "ledger"),
    [
        pytest.param(invite("hospital", "north.json"), None, id="a new name"),
        pytest.param(invite(file="renamed.json"), None, id="a renamed file"),
        pytest.param(invite(file="elsewhere/north.json"), None, id="a copied file"),
        pytest.param(invite("site-7", federation="other"), HOME, id="another consortium"),
    ],
)
def test_a_ledger_counts_all_runs_on_its_data(second, ledger):
    spend()
    assert spend(second, ledger=ledger) == outside(8)
    assert HOME.stat().st_mode & 0o777 == 0o600


def test_a_renamed_invitation_finds_its_ledger_on_a_new_machine():
    spend()
    forget_machine()
    assert spend(invite(file="renamed.json")) == outside(8)


def test_a_script_that_leaves_out_its_ledger_gets_the_last_one():
    spend(ledger="patients.jsonl")
    assert spend() == outside(8)


def test_a_moved_folder_keeps_its_ledger():
    spend()
    os.mkdir("new")
    shutil.move("north-home", "new")
    assert spend(invite(file="new/north.json")) == outside(8)


def test_another_ledger_is_for_other_people():
    spend()
    assert spend(ledger="others.jsonl") == outside(4)
    assert spend() == outside(8)


@pytest.mark.promise
@pytest.mark.parametrize("ledger", [None, "patients.jsonl"])
@pytest.mark.parametrize("what", ["lost", "emptied", "older"])
def test_a_ledger_that_lacks_charges_is_refused_until_the_officer_replaces_it(ledger, what):
    path = Path(ledger or HOME)
    spend(ledger=ledger)
    backup = path.read_bytes()
    spend(ledger=ledger)
    path.unlink()
    if what != "lost":
        path.write_bytes(backup if what == "older" else b"")
    for invitation in (invite(), invite("hospital", "north.json", "other")):
        with pytest.raises(DataError, match="this machine has seen it with 8 charges"):
            spend(invitation, ledger=ledger)
    path.unlink(missing_ok=True)
    for arguments in ((), ("--limit", 2)):
        with pytest.raises((AssertionError, DataError), match="8 charges"):
            command(path, *arguments)
    command(path, "--limit", 2, "--replace")
    assert spend(ledger=ledger) == outside(4)


@pytest.mark.promise
@pytest.mark.parametrize(("training", "ledger"), [(7, None), (8, None), (7, Path("fresh.jsonl"))])
def test_the_server_notices_a_ledger_that_was_lost_with_its_machine(training, ledger):
    with ExitStack() as stack:
        own = OwnLedger(None, invite(), stack)
        own.join(7, [])
        OpacusLedger(own.ledger).pay(SimpleNamespace(noise_multiplier=1.0))
        mark = own.make_mark()
    shutil.rmtree("north-home")
    forget_machine()
    for _ in range(2):
        with ExitStack() as stack, pytest.raises(DataError, match="the server has seen it with 1 charges"):
            OwnLedger(ledger, invite(), stack).join(training, [mark])


@pytest.mark.promise
@pytest.mark.parametrize(("first", "later", "secret"), [(0, 2, 1 / 3), (0, 1, 2 / 3), (1, 2, 1 / 2), (2, 2, 1)])
def test_earlier_noise_counts_only_as_far_as_the_colluding_parties_cannot_subtract_it(first, later, secret):
    spend(colluding=first)
    assert spend(steps=0, colluding=later) == outside(4, 4 * sqrt(secret))


def test_the_noise_of_recipes_in_the_same_home_counts():
    HOME.parent.mkdir()
    with Ledger(HOME) as ledger:
        ledger.begin("client", ["2"])
        ledger.charge("client", 0, 0, [Charge(STEP, ("2",), 3, unit="example"), Charge(Release(20.0), ("2",))])
    assert spend(steps=1) == pytest.approx(compute_outside_epsilon(((4.0, 0.25, 4), (10.0, 1.0, 1))), abs=0.006)


@pytest.mark.promise
def test_no_script_raises_the_officers_limit():
    command(HOME, "--limit", 1, "--colluding", 1)
    with opened(epsilon=100) as account:
        possible = account.count_possible(STEP, 100)
        assert "only the officer" in account.make_refusal("a training").hint
    assert compute_outside_epsilon(((4.0, 0.25, possible),)) < 1 < compute_outside_epsilon(((4.0, 0.25, possible + 1),))
    for weaker in ({"delta": 1e-3}, {"colluding": 0}):
        with pytest.raises(RunError, match="has the limit of epsilon 1"):
            spend(**weaker)


def test_another_ledger_is_no_way_around_the_officers_limit():
    command(HOME, "--limit", 1)
    with pytest.raises(RunError, match="a run that is charged to `other"):
        spend(ledger="other.jsonl")
    assert not Path("other.jsonl").exists()
    command("other.jsonl", "--limit", 2)
    with opened(ledger="other.jsonl") as account:
        assert account.limit == 2


def test_a_training_without_privacy_is_no_way_around_the_officers_limit(world):
    def train_without_privacy(machine, federation):
        model = nn.Linear(1, 1)
        with quorate.distributed(model, torch.optim.SGD(model.parameters(), 0.1), federation=federation):
            pytest.fail("the loop has begun")

    command("w0-home/privacy.jsonl", "--limit", 1)
    world.heard = []
    world.start(train_without_privacy, 0)
    with pytest.raises(RunError, match="can't cover a training without `privacy`"):
        world.run()
    assert not world.heard


def test_exact_columns_are_no_way_around_the_officers_limit(monkeypatch):
    monkeypatch.setattr("quorate.loops.federation.preparation.party.read_invitation", lambda _: invite())
    command(HOME, "--limit", 1)
    with pytest.raises(RunError, match="can't cover `prepare_columns` without `privacy`"):
        quorate.prepare_columns({"age": [40, 50]}, federation="north.json", workers=3)


@pytest.mark.parametrize("home", [None, Path("elsewhere")])
@pytest.mark.parametrize("module", ["client", "relayed.relayed_client"])
def test_a_recipe_is_no_way_around_the_officers_limit(monkeypatch, module, home):
    monkeypatch.setattr("quorate.network.identity.credentials.ClientIdentity.load", lambda _: None)
    command(HOME, "--limit", 1)
    with pytest.raises(RunError, match="can't cover a recipe"):
        import_module(f"quorate.runs.federation.{module}").join(Path("north.json"), None, home=home)


@pytest.mark.parametrize("epsilon", [1, 200])
def test_steps_with_all_rows_get_the_noise_of_the_gaussian_mechanism(epsilon):
    noise = accounting.find_noise({}, Release(0.0, "poisson", 400, 400), 4, DELTA, epsilon)
    assert noise == pytest.approx(2 * accounting.import_accounting().get_sigma_gaussian(epsilon, DELTA), rel=0.003)


def test_four_runs_with_a_quarter_get_the_same_noise_and_spend_the_budget():
    noises = []
    for _ in range(4):
        with opened(invite("w0"), epsilon=1, share=0.25) as account:
            noises.append(account.choose_noise(STEP, 2, {}, {}))
            for _ in range(2):
                account.charge(STEP._replace(noise_multiplier=noises[-1]), 3, "step")
    assert len(set(noises)) == 1
    assert add_up(read_charges(0)) == pytest.approx(0.997, abs=0.005)


def test_a_share_that_no_longer_fits_is_refused():
    for fits in (True, False):
        with opened(invite("w0"), epsilon=1, share=0.7) as account:
            noise = account.choose_noise(STEP, 2, {}, {})
            assert (noise is not None) == fits
            for _ in range(2 * fits):
                account.charge(STEP._replace(noise_multiplier=noise), 3, "step")


def test_the_register_has_each_run_and_can_be_read_during_one():
    spend()
    with opened(invite("site-7", federation="other"), ledger=HOME) as account:
        account.charge(STEP, 3, "step")
        runs = json.loads(command(HOME, "--json"))["runs"]
    assert [(each["name"], each["charges"]) for each in runs] == [("north", {"step": 4}), ("site-7", {"step": 1})]
    assert [each["total"] for each in runs] == [outside(4), outside(5)]
    assert runs[1]["epsilon"] == outside(1)
    assert "Limit: none" in command(HOME)


@pytest.mark.parametrize(("has_records", "secret"), [(True, 1), (False, 2 / 3)])
def test_a_ledger_of_0_9_keeps_all_that_it_has_spent(has_records, secret):
    shutil.copytree(RELEASED / "north-home", "w0-home")
    if not has_records:  # which alone say how the noise was shared
        shutil.rmtree("w0-home/reports")
    before = Path("w0-home/privacy.jsonl").read_bytes()
    charges = [each | {"noise_multiplier": each["noise_multiplier"] * sqrt(secret)} for each in read_charges(0)]
    assert spend(invite(file="w0.json"), steps=0) == pytest.approx(add_up(charges), abs=0.01)
    assert Path("w0-home/privacy.jsonl").read_bytes() == before
    with ExitStack() as stack:
        OwnLedger(None, invite(file="w0.json"), stack).join(7, [])
    shutil.rmtree("w0-home/reports", ignore_errors=True)
    assert spend(invite(file="w0.json"), steps=0) == pytest.approx(add_up(charges), abs=0.01)
    assert Path("w0-home/privacy.jsonl").read_bytes().startswith(before)


def step_with_opacus(steps, history=()):
    """Return the history of a new process's accountant after some steps."""
    engine = PrivacyEngine(accountant="rdp")
    engine.accountant.history = list(history)
    model = nn.Linear(1, 1)
    model, optimizer, _ = engine.make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.1),
        data_loader=DataLoader(TensorDataset(torch.ones(8, 1)), 2),
        noise_multiplier=4.0,
        max_grad_norm=1.0,
    )
    with ExitStack() as stack:
        ledger = OpacusLedger(OwnLedger(None, invite(), stack).ledger)
        for _ in range(steps):
            optimizer.zero_grad()
            model(torch.ones(2, 1, requires_grad=True)).mean().backward()
            ledger.pay(optimizer)
            optimizer.step()
    return engine.accountant.history


@pytest.mark.promise
@pytest.mark.filterwarnings("ignore:Secure RNG")
@pytest.mark.parametrize(("loaded", "total"), [(0, 5), (2, 5), (3, 5), (6, 8)])
def test_opacus_and_the_ledger_count_each_step_once_after_a_restart(loaded, total):
    step_with_opacus(3)
    assert step_with_opacus(2, [(4.0, 0.25, loaded)] if loaded else []) == [(4.0, 0.25, total)]
    assert spend(steps=0) == outside(total)


@pytest.mark.filterwarnings("ignore:Secure RNG")
def test_opacus_stops_at_the_officers_limit():
    command(HOME, "--limit", 0.6)
    with pytest.raises(RunError, match="another step of Opacus"):
        step_with_opacus(20)
    assert 0.54 < spend(steps=0) <= 0.6
