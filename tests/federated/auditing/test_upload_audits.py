"""Audits under secure aggregation in simulated federations: who is excluded, and what enters the sums."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from quorate.core.errors import RecipeError, RunError
from quorate.core.prng import Rand, StepContext
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.federated import InMemoryReply
from quorate.federated.auditing.upload_auditor import SimulatedAuditors, UploadAuditor
from quorate.federated.auditing.upload_audits import FORGED, UploadAudits
from quorate.federated.client import make_client
from quorate.federated.openings import Openings, get_simulated_key
from quorate.federated.protected_updates import NAME, OPENING
from quorate.federated.round_log import RoundLog, excluded_clients, read_rounds
from quorate.privacy.secure_aggregation.key_holders import KeyHolders
from quorate.privacy.secure_aggregation.pairwise import Pairwise
from quorate.runs import run as runs
from quorate.runs.federation.checks.description import describe_expected_effects, describe_federation
from quorate.runs.open_run import build_program
from quorate.runs.preparation.exchange_checks import require_effective_attack
from quorate.runs.recipe.recipe import resolve
from quorate.tasks import Data, Task
from quorate.training.training import Training

pytestmark = pytest.mark.integration
SIZE, FORGER, KEY = 5, 4, "ab" * 32
PROTOCOLS = {"key_holders": KeyHolders, "pairwise": Pairwise}
WHOLE = {
    "workers": SIZE,
    "task": {"name": "tests.federated.auditing.test_upload_audits:make_task"},
    "program": {"name": "federated", "rounds": 2, "cohort": SIZE, "batch": 4, "audits": SIZE},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "privacy": {"secure_aggregation": True},
    "comparison": {"clients": 0},
    "record": {"metrics": 1, "evaluate": 0},
}


def make_task():
    x = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    data, nn = Data(x, (x[:, 0] > 0).long()), torch.nn

    def model():
        return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.ReLU(), nn.Linear(4, 2))

    return Task(model, nn.functional.cross_entropy, data, data)


def make_recipe(protocol=True, **changes):
    whole = copy.deepcopy(WHOLE)
    whole["privacy"]["secure_aggregation"] = protocol
    for name, change in changes.items():
        whole[name] = whole.get(name, {}) | change if isinstance(change, dict) else change
    return resolve(whole, "audited", Path())


def simulate(folder, recipe):
    """Return the trained parameters, and the clients that were excluded, with their rounds."""
    folder.mkdir(exist_ok=True)
    training = recipe.poisoned(Training(recipe.task(None), recipe.partition, SIZE, Rand(0)))
    exchange = recipe.attacked(recipe.exchange, SIZE)
    clients = make_client(recipe.program, training, exchange, SIZE)
    simulator = FederationSimulator(clients, training.shards, rounds=RoundLog(folder))
    parameters = simulator.run(build_program(recipe, SIZE, training, exchange, {}))
    return parameters, [(each["client"], each["round"]) for each in excluded_clients(folder)]


def attack(name, forgers=1):
    return {"attack": {"name": name}, "adversary": {"f": forgers, "knowledge": "own"}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "changes"),
    [
        ("key_holders", {}),
        ("pairwise", {"algorithm": {"name": "fed_nova"}}),
        ({"name": "pairwise", "neighbors": 2}, {"privacy": {"bits": 16, "clip_norm": 0.1}}),
    ],
)
def test_audits_exclude_no_honest_client_and_leave_the_model_unchanged(tmp_path, protocol, changes):
    audited, excluded = simulate(tmp_path / "audited", make_recipe(protocol, **changes))
    plain, _ = simulate(tmp_path / "plain", make_recipe(protocol, program={"audits": 0}, **changes))
    assert excluded == []
    assert torch.equal(audited, plain)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_forger_is_excluded_before_its_upload_enters_a_sum(tmp_path, protocol):
    models = []
    for name in ("label_flip", "sign_flip"):
        model, excluded = simulate(tmp_path / name, make_recipe(protocol, **attack(name)))
        assert excluded == [(FORGER, 1)]
        assert [line["accepted"] for line in read_rounds(tmp_path / name)] == [[0, 1, 2, 3]] * 2
        assert excluded_clients(tmp_path / name)[0]["why"] == FORGED
        models.append(model)
    assert torch.equal(*models)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_exclusions_never_lead_to_a_sum_below_the_minimum(tmp_path, protocol):
    recipe = make_recipe(protocol, privacy={"min_clients": 4}, **attack("sign_flip", 2))
    with pytest.raises(RunError, match=r"does not confirm|minimum is 4|4 are needed"):
        simulate(tmp_path, recipe)
    assert read_rounds(tmp_path) == []


def collect_notes(recipe):
    return describe_expected_effects(recipe, Training(recipe.task(None), recipe.partition, SIZE, Rand(0)))


@pytest.mark.slow
@pytest.mark.parametrize("ratio", [0.001, 0.2, 0.6])  # the model has 43 entries, 9 of which are running statistics
def test_a_message_may_have_fewer_entries_than_the_model_has_running_statistics(tmp_path, ratio):
    codec = [{"name": "random_k", "ratio": ratio}]
    recipe = make_recipe(codec=codec, privacy={"value_range": 1.0})  # the count of batches changes by more than that
    secure, excluded = simulate(tmp_path / "secure", recipe)
    plain, _ = simulate(tmp_path / "plain", make_recipe(False, codec=codec, program={"audits": 0}))
    assert excluded == []
    torch.testing.assert_close(secure, plain)


@pytest.mark.parametrize(
    "name", ["alie", "best_alie", "equivocate", "mimic", "min_max", "min_sum", "slow_drip", "ipm", "sign_flip"]
)
def test_an_attack_that_leaves_the_updates_unchanged_is_refused(name):
    recipe, update = make_recipe(**attack(name)), torch.linspace(-1, 2, 8)
    sent = recipe.adversary(SIZE).forge_update(
        update.clone(), StepContext(0, FORGER, SIZE, Rand(0)), recipe.exchange.aggregator
    )
    with pytest.raises(RecipeError, match=name) if torch.equal(sent, update) else nullcontext():
        require_effective_attack(recipe, SIZE)


def scale_update(words):
    words[0].copy_((words[0].double() * 1.03).round())


def change_loss(words):
    words[1][0] *= 2


def change_statistics(words):
    words[1][1] += 1


def forge_words(monkeypatch, protocol, change):
    """Let the forger change its words, and mask, open and sign them as the protocol says."""
    protect = PROTOCOLS[protocol].protect

    def forged(self, words, announcement, own):
        if own.number == FORGER and own.minimum:  # an auditor's view of a client has no minimum
            change(words)
        return protect(self, words, announcement, own)

    monkeypatch.setattr(PROTOCOLS[protocol], "protect", forged)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "tolerance", "is_excluded"),
    [
        (lambda words: words[0][:1].add_(1), 0.0, True),
        (scale_update, 0.02, True),
        (scale_update, 0.04, False),
        (change_loss, 0.04, True),
        (change_statistics, 0.04, True),
    ],
)
def test_forged_words_under_fitting_masks_pass_within_the_tolerance_only(
    tmp_path, monkeypatch, change, tolerance, is_excluded
):
    forge_words(monkeypatch, "key_holders", change)
    _, excluded = simulate(tmp_path, make_recipe(program={"tolerance": tolerance, "rounds": 1}))
    assert excluded == [(FORGER, 1)] * is_excluded


def test_an_honest_update_fails_if_the_holders_receive_other_seeds(tmp_path, monkeypatch):
    protect = KeyHolders.protect

    def forged(self, words, announcement, own):
        *masked, envelope = protect(self, words, announcement, own)
        if own.number == FORGER and own.minimum:
            *_, envelope = protect(self, [each.clone() for each in words], announcement, own)
        return (*masked, envelope)

    monkeypatch.setattr(KeyHolders, "protect", forged)
    assert simulate(tmp_path, make_recipe(program={"tolerance": 0.01}))[1] == [(FORGER, 1)]


def test_an_honest_update_fails_if_the_neighbours_hold_shares_of_other_secrets(tmp_path, monkeypatch):
    share = Pairwise._share_secrets

    def forged(self, stages, rows, memory, own):
        if own.number != FORGER or not own.minimum:
            return share(self, stages, rows, memory, own)
        sealed = share(self, stages, rows, replace(memory, seed=bytes(32)), own)
        replace(type(memory).read(own), seed=memory.seed).write(own)
        return sealed

    monkeypatch.setattr(Pairwise, "_share_secrets", forged)
    assert simulate(tmp_path, make_recipe("pairwise", program={"tolerance": 0.01}))[1] == [(FORGER, 1)]


def test_client_that_encrypts_its_opening_for_a_wrong_auditor_is_excluded(tmp_path, monkeypatch):
    protect = Openings.protect

    def forged(self, clients, messages, numbers, request, own):
        openings = replace(self, auditor=bytes.fromhex(KEY)) if own.number == FORGER else self
        return protect(openings, clients, messages, numbers, request, own)

    monkeypatch.setattr(Openings, "protect", forged)
    assert simulate(tmp_path, make_recipe())[1] == [(FORGER, 1)]


def test_an_upload_without_the_clients_signature_is_refused_even_if_it_is_not_drawn(tmp_path, monkeypatch):
    protect = Openings.protect

    def forged(self, clients, messages, numbers, request, own):
        messages, numbers = protect(self, clients, messages, numbers, request, own)
        if own.number == FORGER:
            messages[OPENING][0][-1] ^= 1
        return messages, numbers

    monkeypatch.setattr(Openings, "protect", forged)
    assert simulate(tmp_path, make_recipe(program={"audits": 1e-9}))[1] == []
    assert [line["accepted"] for line in read_rounds(tmp_path)] == [[0, 1, 2, 3]] * 2


@pytest.fixture
def audit(tmp_path, monkeypatch):
    """Return the clients of a simulation, an honest upload of the first one, and its request."""
    seen, confirm = [], SimulatedAuditors.confirm

    def record(self, reply, request, transcript):
        seen.append((self._clients, reply, request))
        return confirm(self, reply, request, transcript)

    monkeypatch.setattr(SimulatedAuditors, "confirm", record)
    simulate(tmp_path, make_recipe(program={"rounds": 1, "tolerance": 0.1}))
    return next(each for each in seen if each[1].client == 0)


def test_the_auditor_reads_no_data_for_what_the_client_has_not_signed(audit, monkeypatch):
    clients, reply, request = audit
    identity = SimulatedAuditors(clients).get_identity(0)
    auditor = UploadAuditor(clients, clients.training.shards[0], identity, get_simulated_key(clients))
    assert auditor.find_forgery(reply, request) is None
    monkeypatch.setattr(type(clients), "__call__", lambda *_: pytest.fail("it has trained"))
    words, *rest = reply.message(NAME)
    model = {"parameters": (request.tensors["parameters"][0] * 1.0001,)}
    for upload, asked in (
        (reply, replace(request, tensors={**request.tensors, **model})),
        (reply, replace(request, numbers={**request.numbers, "steps": 1.0})),
        (replace(reply, round=1), replace(request, round=1)),
        (replace(reply, numbers={**reply.numbers, "samples": 9.0}), request),
        (InMemoryReply(0, 0, {**reply.messages, NAME: (words + 1, *rest)}, reply.numbers), request),
    ):
        assert "has not signed" in auditor.find_forgery(upload, asked)
    other_task = replace(clients, openings=replace(clients.openings, task=bytes(range(32))))
    assert "other settings of the task" in replace(auditor, clients=other_task).find_forgery(reply, request)


def test_a_restart_of_the_server_cancels_no_audit(audit):
    clients, reply, request = audit
    server, auditors = FederationSimulator(clients, clients.training.shards), SimulatedAuditors(clients)
    server.request = lambda reply: request

    def stay_away(*_):
        raise RunError("away")

    auditors.confirm = stay_away
    with pytest.raises(RunError, match="away"):
        UploadAudits(server, auditors, 1.0).find_forgery(reply)
    auditors.confirm = lambda *_: False
    assert UploadAudits(server, auditors, 0.0).find_forgery(reply) == FORGED


@pytest.mark.usefixtures("without_reports")
def test_a_resumed_asynchronous_simulation_audits_the_uploads_that_were_in_flight(tmp_path):
    whole = copy.deepcopy(WHOLE) | attack("label_flip")
    whole["program"] = {"name": "fed_buff", "rounds": 4, "concurrency": 5, "buffer": 3, "batch": 4, "audits": 3}
    whole["record"]["checkpoint"] = 1
    recipe = resolve(whole, "audited", Path())
    expected = runs.simulate(recipe, SIZE, tmp_path / "whole")

    def interrupt(round, measures):
        if round == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, SIZE, tmp_path / "cut", progress=interrupt)
    resumed = runs.resume(tmp_path / "cut")
    assert resumed["parameters_sha256"] == expected["parameters_sha256"]
    assert resumed["excluded"] == [FORGER]


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"privacy": {"secure_aggregation": "homomorphic"}}, "not possible with `homomorphic`"),
        ({"privacy": {"noise": "distributed", "noise_multiplier": 1.0, "clip_norm": 1.0}}, "random noise"),
        ({"algorithm": {"name": "scaffold"}}, "keep a state"),
        ({"privacy": {"auditors": [{"name": "a", "key": KEY}]}, "program": {"audits": 0}}, "has no `audits`"),
        ({"privacy": {"auditors": [{"name": "a", "key": KEY}], "secure_aggregation": False}}, "no secure aggregation"),
        ({"privacy": {"auditors": [{"name": "a", "key": KEY, "clients": [0, 1]}]}}, "client 2 has no auditor"),
        ({"privacy": {"auditors": [{"name": "a", "key": KEY, "clients": [5]}]}}, "the clients are 0 to 4"),
        ({"privacy": {"auditors": [{"name": name, "key": KEY} for name in "ab"]}}, "client 0 has two auditors"),
    ],
)
def test_what_cannot_be_audited_is_refused(changes, says):
    with pytest.raises(RecipeError, match=says):
        make_recipe(**changes)


def test_check_says_who_learns_what_and_which_forgeries_pass():
    text = "\n".join(
        text for _, text in describe_federation(make_recipe("pairwise", program={"tolerance": 0.01}), "readers")
    )
    for fact in ("whether an auditor confirms", "counts as a neighbour", "up to 1% of its norm", "no third party"):
        assert fact in text
