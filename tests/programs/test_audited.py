"""Audits in simulated federations with clients that disconnect, are late, or forge their replies."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import torch

from quorate.attacks import Adversary, Attack
from quorate.attacks.fewer_steps import FewerSteps
from quorate.attacks.gaussian import Gaussian
from quorate.attacks.replay import Replay
from quorate.core import checkpoint
from quorate.core.errors import QuorateError, RecipeError
from quorate.engines.trace import Trace
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.client import Client, ClientTask
from quorate.federated.local import LocalSettings
from quorate.federated.round_log import RoundLog, excluded_clients, read_rounds
from quorate.programs.federated import federated
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import parse
from tests.engines.federated_simulator.simulations import (
    MADE,
    ON_AND_OFF,
    PROGRAMS,
    SIZE,
    Checkpoints,
    simulate,
    with_algorithm,
)
from tests.programs.scripted import MADE as ONE
from tests.programs.scripted import SGD, Does, Scripted, answer, run
from tests.programs.scripted import SIZE as FEW

MALICIOUS = (3, 8)


RECIPE = """
workers = 40
[program]
name = "federated"
rounds = 3
audits = 1
[optimizer]
name = "sgd"
lr = 0.1
"""


_REPLAY = '\n[attack]\nname = "replay"\n'


def audited(name, audits, **more):
    program = with_algorithm(PROGRAMS[name])
    return partial(program, audits=audits, **more)


def among(attack: Attack, **more):
    return Exchange(adversary=Adversary(attack, MADE.rand, 2, MALICIOUS, knowledge="own", trainers=SIZE), **more)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.parametrize("exchange", [Exchange(), Exchange(Qsgd())], ids=["plain", "coded"])
def test_no_honest_client_is_excluded_and_audits_change_no_result(name, exchange, tmp_path):
    settings = {"availability": ON_AND_OFF}
    found = simulate(audited(name, 100), exchange, rounds=RoundLog(tmp_path), **settings)
    assert not [each for line in read_rounds(tmp_path) for each in line["refused"] if each["hostile"]]
    assert torch.equal(found, simulate(with_algorithm(PROGRAMS[name]), exchange, **settings))


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.parametrize("attack", [FewerSteps(), Replay(), Gaussian(1.0, relative=True)], ids=repr)
def test_only_malicious_clients_are_excluded(name, attack, tmp_path):
    simulate(audited(name, 100, rounds=25), among(attack), rounds=RoundLog(tmp_path))
    assert {each["client"] for each in excluded_clients(tmp_path)} <= set(MALICIOUS)
    assert excluded_clients(tmp_path)
    lines = read_rounds(tmp_path)
    for each in excluded_clients(tmp_path):
        later = [line for line in lines if line["round"] > each["round"]]
        assert not [line for line in later if each["client"] in line["asked"] + line["accepted"]]


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_resumed_run_equals_the_uninterrupted_one_and_exclusions_last(name, tmp_path):
    program, exchange = audited(name, 2, rounds=12), among(FewerSteps())
    (tmp_path / "rounds").mkdir()

    def go(folder: Path, resumed=None, stop=None):
        trace = Trace(SIZE + 1)
        recorder, rounds = (
            Checkpoints(folder, trace, resumed, stop),
            RoundLog(tmp_path / "rounds", resumed.step if resumed else 0),
        )
        try:
            return simulate(program, exchange, recorder=recorder, trace=trace, rounds=rounds), recorder.commits
        except KeyboardInterrupt:
            return None

    expected, commits = go(tmp_path / "whole")
    lines = read_rounds(tmp_path / "rounds")
    assert excluded_clients(tmp_path / "rounds")
    for stop in (2, 6, 10):
        folder = tmp_path / str(stop)
        assert go(folder, stop=stop) is None
        found, again = go(folder, checkpoint.latest(folder, 1))
        assert torch.equal(found, expected)
        assert again == commits[stop:]
        assert read_rounds(tmp_path / "rounds") == lines


def test_a_malicious_client_is_replaced_in_its_round():
    clients = Client(ONE, FedAvg(), LocalSettings(SGD), Exchange(), Exchange(), FEW)

    def rounds(malicious):
        def script(client, request):
            honest = clients(ClientTask(client, {}, request, ONE.shards[client]))[1]
            return Does(1.0, answer(client, request) if client == malicious else honest)

        server = Scripted(script)
        run(federated, server, rounds=1, cohort=4, audits=4)
        return [client for client, _ in server.taken], server.refused

    usual, refused = rounds(None)
    assert (len(usual), refused) == (4, [])
    taken, refused = rounds(usual[0])
    assert set(usual[1:]) < set(taken)
    assert len(taken) == 4
    assert [(client, malicious) for client, _, malicious in refused] == [(usual[0], True)]


@pytest.mark.integration
def test_the_expected_number_of_audits_is_the_setting(tmp_path):
    program = partial(with_algorithm(PROGRAMS["synchronous"]), audits=1, rounds=60, cohort=4, deadline=1e9)
    recorder = Checkpoints(tmp_path, Trace(SIZE + 1))
    recorder.should_checkpoint = lambda step: False
    simulate(program, recorder=recorder, trace=recorder.trace)
    audits = [metrics["audited"] for *_, metrics in recorder.commits]
    assert sum(audits) == pytest.approx(60, abs=27)  # four deviations
    assert set(audits) >= {0.0, 1.0, 2.0}


@pytest.mark.parametrize(
    ("more", "says"),
    [
        ('[algorithm]\nname = "scaffold"', r"clients of Scaffold, .*\nhint: name = .fed_avg. in \[algorithm\]"),
        ('[[codec]]\nname = "error_feedback"\n[[codec]]\nname = "top_k"\nratio = 0.1', "keeps a residual"),
        ('[algorithm]\nname = "fed_per"', r"clients of FedPer, which"),
        ('[attack]\nname = "sign_flip"', r"at the aggregation\nhint: \[adversary\]\nknowledge = .own.$"),
        ('[attack]\nname = "sign_flip"\n[[codec]]\nname = "int8"', r"knowledge = .own., and leave out \[\[codec\]\]"),
        ('[simulator]\nbatching = "vectorised"', r'hint: batching = "exact" in \[simulator\], or tolerance = 0.01'),
    ],
)
def test_what_can_not_be_audited_is_refused_with_a_hint(more, says):
    with pytest.raises(RecipeError, match=says):
        parse(f"{RECIPE}\n{more}", "audited", Path())


@pytest.mark.parametrize("key", ["audits", "tolerance"])
def test_negative_numbers_are_refused(key):
    text = RECIPE.replace("audits = 1", f"{key} = -1.0")
    with pytest.raises(RecipeError, match=f"`{key}` must be finite and not negative; got -1.0"):
        parse(text, "audited", Path())


def test_poisoning_and_client_attacks_can_be_audited_without_a_setting():
    for attack in ("label_flip", "replay"):
        recipe = parse(f'{RECIPE}\n[attack]\nname = "{attack}"\n[adversary]\nf = 2', "audited", Path())
        assert recipe.plan(40).exact
    with pytest.raises(RecipeError, match=r"`replay` is an attack by clients of a federation\nhint: "):
        parse(
            '[program]\nname = "local_sgd"\nsteps = 3\n[optimizer]\nname = "sgd"\nlr = 0.1\n[attack]\nname = "replay"',
            "",
            Path(),
        )


def test_an_algorithm_with_named_layers_is_checked_when_the_model_is_loaded(tmp_path):
    recipe = parse(f'{RECIPE}\n[algorithm]\nname = "fed_per"\npersonal_layers = ["2"]', "audited", Path())
    with pytest.raises(QuorateError, match="clients of FedPer, which"):
        runs.simulate(recipe, 40, tmp_path / "run")
