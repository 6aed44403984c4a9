from __future__ import annotations

import io
import json
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import typer

from quorate.cli import commands, federation
from quorate.core.errors import RunError
from quorate.core.extras import install_command
from quorate.loops.federation.server.server import _create_folder
from quorate.network.identity import client_registry
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs import run_folder
from tests.commands import RECIPES, call, refusal, write_recipe

FED_AVG = RECIPES / "federated" / "fed_avg.toml"


@pytest.fixture
def folder(monkeypatch, capsys, tmp_path):
    """The folder of a federation with one client."""
    assert call(monkeypatch, "federation", "init", tmp_path / "federation", "--name", "ours") == 0
    assert call(monkeypatch, "federation", "invite", tmp_path / "federation", "one") == 0
    capsys.readouterr()
    return tmp_path / "federation"


def output(monkeypatch, capsys, *words):
    """Return the output of a command that succeeds."""
    assert call(monkeypatch, *words) == 0
    return capsys.readouterr().out


def test_init_prints_the_server_s_addresses_and_the_next_command(monkeypatch, capsys, tmp_path):
    hosts = ("--host", "fl.example.org", "--host", "10.0.0.1:443")
    text = output(monkeypatch, capsys, "federation", "init", tmp_path / "new", *hosts)
    assert "clients reach its server at fl.example.org:9092, 10.0.0.1:443" in text
    assert f"next: quorate federation invite {tmp_path / 'new'} NAME" in text


@pytest.mark.integration
def test_invite_prints_how_to_transfer_the_bundle_and_the_fingerprint_that_show_prints(monkeypatch, capsys, folder):
    text = output(monkeypatch, capsys, "federation", "invite", folder, "two")
    bundle = folder / "invitations" / "two.json"
    assert f"client `two` has number 1; its bundle: {bundle}" in text
    assert "Anyone with this file can act as this client: treat it like a password." in text
    shown = output(monkeypatch, capsys, "federation", "show", bundle)
    assert "client `two`, number 1, of federation `ours`" in shown
    assert shown.splitlines()[-1] in text.splitlines()
    assert len(shown.splitlines()[-1].replace(" ", "")) == 64
    assert "PRIVATE" not in text + shown


@pytest.mark.integration
def test_a_request_is_signed_when_the_operator_has_confirmed_its_fingerprint(monkeypatch, capsys, folder, tmp_path):
    monkeypatch.chdir(tmp_path)
    requested = output(monkeypatch, capsys, "federation", "request", "two").splitlines()
    invite = ("federation", "invite", folder, "two", "--request", "two.csr")
    for reply in ("n\n", ""):
        monkeypatch.setattr("sys.stdin", io.StringIO(reply))
        assert "nothing was signed, since nobody has confirmed the fingerprint" in refusal(monkeypatch, capsys, *invite)
    assert len(client_registry.read(folder).clients) == 1
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    signed = output(monkeypatch, capsys, *invite).splitlines()
    assert next(line for line in requested if len(line.replace(" ", "")) == 64) == signed[1]
    assert f"the answer to its request: {folder / 'invitations' / 'two.answer.json'}" in signed[2]
    (folder / "invitations" / "two.answer.json").rename("two.answer.json")
    assert output(monkeypatch, capsys, "federation", "show", "two.json").splitlines()[-1] == signed[-1]


@pytest.mark.integration
def test_list_shows_clients_and_their_state(monkeypatch, capsys, folder):
    output(monkeypatch, capsys, "federation", "invite", folder, "two")
    assert "client `two` (1) is revoked" in output(monkeypatch, capsys, "federation", "revoke", folder, "two")
    text = output(monkeypatch, capsys, "federation", "list", folder)
    assert [line.split()[:3] for line in text.splitlines()[2:]] == [["0", "one", "invited"], ["1", "two", "revoked"]]
    listed = json.loads(output(monkeypatch, capsys, "federation", "list", folder, "--json"))
    assert [each["state"] for each in listed["clients"]] == ["invited", "revoked"]


@pytest.mark.integration
def test_list_names_the_runs_in_which_a_client_took_part(monkeypatch, capsys, folder, tmp_path):
    runs = tmp_path / "runs"
    for name, identity in (("ours", folder), ("other", tmp_path)):
        (runs / name).mkdir(parents=True)
        facts = dict.fromkeys(run_folder._NEEDED) | {"federated": True, "workers": 2, "id": "ab12"}
        facts["identity"] = str(identity.resolve())
        (runs / name / "run.json").write_text(json.dumps(facts))
        (runs / name / "rounds.jsonl").write_text('{"round": 1, "accepted": [0]}\n{"round": 2, "accepted": [0]}\n')
    text = output(monkeypatch, capsys, "federation", "list", folder, "--runs", runs)
    assert text.splitlines()[-1] == f"{runs / 'ours'}, id ab12: accepted updates of `one` (2)"
    listed = json.loads(output(monkeypatch, capsys, "federation", "list", folder, "--runs", runs, "--json"))
    assert [each["rounds"] for each in listed["runs"]] == [{"0": 2}]


@pytest.mark.integration
def test_renew_prints_how_to_replace_bundles_with_the_old_address(monkeypatch, capsys, folder):
    text = output(monkeypatch, capsys, "federation", "renew", folder, "--host", "new.example.org")
    assert "new.example.org:9092" in text
    assert "--renew" in text
    output(monkeypatch, capsys, "federation", "invite", folder, "one", "--renew")
    assert ClientIdentity.load(folder / "invitations" / "one.json").addresses == ("new.example.org:9092",)
    assert client_registry.read(folder).clients[0].name == "one"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("init", "{folder}"), "is not an empty folder"),
        (
            ("invite", "{folder}", "one"),
            "client `one` is already invited, as number 0\nhint: one --renew, or another name",
        ),
        (("invite", "{folder}", "../../evil"), "a client can't be named '../../evil'"),
        (("invite", "{folder}/nowhere", "two"), "is not the folder of a federation: it has no federation.json"),
        (("revoke", "{folder}", "two"), "federation `ours` has no client `two`"),
        (("show", "{folder}/operator.json"), "is the bundle of an operator, not of a client"),
        (("show", "{folder}/nothing.json"), "there is no file"),
        (
            ("join", "{folder}/invitations/one.json", "first_run", "--proxy", "socks5://proxy:1080"),
            "`socks5://proxy:1080` is not the address of an HTTP proxy, with its port\nhint: --proxy http://proxy.exam",
        ),
        (
            ("status",),
            "give either the run folder or, on another machine, the operator's bundle\nhint: quorate federation status",
        ),
        (("status", "{folder}"), "is not a run folder"),
        (("status", "--operator", "{folder}/operator.json", "--watch", "--json"), "--watch and --json exclude"),
        (("status", "--operator", "{folder}/invitations/one.json"), "is the bundle of a client, not of an operator"),
        (("stop", "--operator", "{folder}/operator.json", "--control", "a b"), "`a b` is not an address"),
        (("status", "--operator", "{folder}/operator.json", "--control", "127.0.0.1:1"), "no server listens there"),
    ],
)
def test_mistakes_are_explained(monkeypatch, capsys, folder, words, message):
    assert message in refusal(monkeypatch, capsys, "federation", *(str(word).format(folder=folder) for word in words))


@pytest.mark.integration
def test_a_damaged_bundle_and_one_that_others_can_read_are_refused(monkeypatch, capsys, folder, tmp_path):
    bundle = folder / "invitations" / "one.json"
    bundle.write_bytes(bundle.read_bytes()[:300])
    assert "is not a valid bundle" in refusal(monkeypatch, capsys, "federation", "show", bundle)
    bundle.chmod(0o644)
    assert f"hint: chmod 600 {bundle}" in refusal(monkeypatch, capsys, "federation", "show", bundle)


def test_missing_packages_are_named(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr("quorate.core.extras.find_spec", lambda name: None)
    message = refusal(monkeypatch, capsys, "federation", "init", tmp_path / "new")
    assert "federations over a network need grpc and cryptography" in message
    assert f"hint: {install_command('federation')}" in message


@pytest.mark.slow
def test_the_simulator_needs_neither_grpc_nor_certificates(monkeypatch, capsys, tmp_path):
    for name in [each for each in sys.modules if each.split(".")[0] in ("grpc", "cryptography")]:
        monkeypatch.delitem(sys.modules, name)
    for name in ("grpc", "cryptography"):
        monkeypatch.setitem(sys.modules, name, None)
    recipe = tmp_path / "short.toml"
    recipe.write_text(FED_AVG.read_text().replace("rounds = 60", "rounds = 2").replace("workers = 100", "workers = 12"))
    text = output(monkeypatch, capsys, "run", recipe, "--out", tmp_path / "run")
    assert "after 2 rounds of 12 clients" in text


def test_elastic_runs_and_torchrun_are_refused(monkeypatch, capsys, tmp_path):
    text = refusal(monkeypatch, capsys, "run", FED_AVG, "--workers", 4, "--elastic")
    assert text.endswith(f"hint: quorate run {FED_AVG} --workers 100")
    for name, value in {
        "RANK": "0",
        "WORLD_SIZE": "2",
        "LOCAL_RANK": "0",
        "MASTER_ADDR": "a",
        "MASTER_PORT": "1",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "a")
    text = refusal(monkeypatch, capsys, "run", FED_AVG)
    assert "torchrun can't run `federated`: its workers all run one program" in text
    assert "whose clients connect with certificates of their own\nhint: quorate run" in text


@pytest.mark.integration
def test_a_client_exits_when_the_server_is_unreachable_for_too_long(monkeypatch, capsys, folder, tmp_path):
    bundle = folder / "invitations" / "one.json"
    recipe = tmp_path / "digits.toml"
    recipe.write_text(FED_AVG.read_text().replace("workers = 100", "workers = 12"))
    assert call(monkeypatch, "federation", "join", bundle, recipe, "--part", "0/12", "--give-up", 0.2) == 1
    text = capsys.readouterr().err
    assert "error: the server has been unreachable for" in text
    assert "hint: a larger --give-up" in text


def test_a_client_that_ends_does_not_wait_for_an_update_that_nobody_needs(monkeypatch, tmp_path):
    done, statuses = threading.Event(), list[int]()
    monkeypatch.setattr(commands, "_IDLE_SECONDS", 0.01)
    monkeypatch.setattr(os, "_exit", statuses.append)
    with ThreadPoolExecutor(1, "client") as pool:
        pool.submit(done.wait)
        assert call(monkeypatch, "federation", "join", tmp_path / "no.json", write_recipe(tmp_path)) == 1
        done.set()
    assert statuses == [1]


@pytest.mark.integration
def test_the_auditor_of_a_script_refuses_a_seed(monkeypatch, capsys, folder):
    words = [folder / "invitations" / "one.json", "train.py:training", "--clients", "clients.toml", "--seed", 0]
    message = refusal(monkeypatch, capsys, "federation", "auditor", *words)
    assert "`--seed 0` overrides a recipe's seed" in message
    assert "leave out `--seed`" in message


@pytest.fixture
def silent_run(monkeypatch, tmp_path):
    """The folder of a run of loops whose server does not answer."""

    def fail(*_):
        raise RunError("no answer")

    monkeypatch.setattr(federation, "_load_operator", lambda *_: (None, None))
    for name in ("status", "stop"):
        monkeypatch.setattr(f"quorate.engines.grpc.control_plane.{name}", fail)
    _create_folder(tmp_path)
    return tmp_path


def test_a_silent_server_is_an_error_while_it_may_be_running(silent_run):
    with run_folder.lock_folder(silent_run):
        for command in (federation.status, federation.stop):
            for run in (silent_run, None):
                with pytest.raises(RunError, match="no answer"):
                    command(run)


def test_the_folder_answers_for_a_server_that_was_killed_or_stopped(silent_run, capsys):
    with pytest.raises(typer.Exit) as ended:
        federation.status(silent_run, as_json=True)
    assert ended.value.exit_code == 1
    assert json.loads(capsys.readouterr().out)["state"] == "failed"
    run_folder.update(silent_run, {"status": "stopped"})
    federation.stop(silent_run)
    assert "has ended already" in capsys.readouterr().out


def test_a_later_server_on_the_same_port_is_not_asked_about_a_run_that_has_ended(silent_run, monkeypatch, capsys):
    monkeypatch.setattr("quorate.engines.grpc.control_plane.status", lambda *_: pytest.fail("it was asked"))
    run_folder.update(silent_run, {"status": "stopped"})
    federation.status(silent_run, as_json=True)
    assert json.loads(capsys.readouterr().out)["state"] == "stopped"
