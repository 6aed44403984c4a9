"""A federation as users start it: processes of this machine, over TLS."""

from __future__ import annotations

import socket

import pytest

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.engines.grpc import control_plane
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs import run_folder
from quorate.runs.federation import client, operators, server
from quorate.runs.recipe.recipe import load, parse
from tests.commands import started, until
from tests.runs.federation.recipes import write_recipe


@pytest.fixture
def federation(tmp_path):
    """The folder of a federation of two clients, on ports that are free; a third one may come."""
    with socket.socket() as first, socket.socket() as second:
        for each in (first, second):
            each.bind(("127.0.0.1", 0))
        port, control = first.getsockname()[1], second.getsockname()[1]
    provisioning.init(tmp_path / "federation", "ours", port=port, control_port=control)
    for name in ("one", "two"):
        provisioning.invite(tmp_path / "federation", name)
    return tmp_path / "federation"


def finished(process):
    """Wait for a process to end; return its exit status and its output."""
    out, err = process.communicate(timeout=200)
    return process.returncode, out + err


@pytest.mark.slow
@pytest.mark.processes
def test_clients_are_revoked_and_a_run_is_stopped_and_resumed_while_others_stay_connected(federation, tmp_path):
    recipe, run = write_recipe(tmp_path, 100_000), tmp_path / "run"
    recipe.write_text(recipe.read_text() + "[privacy]\nsecure_aggregation = false\n")  # a round has two clients
    operator = ClientIdentity.load(federation / "operator.json", "operator")

    def status():
        try:
            return control_plane.status(operator)
        except RunError:
            return None

    def done():
        current = status()
        return current.round if current else -1

    def join(name, number):
        bundle = federation / "invitations" / f"{name}.json"
        return started("federation", "join", bundle, recipe, "--part", f"{number}/3")

    with join("one", 0) as one, join("two", 1) as two:
        with started("federation", "serve", recipe, "--identity", federation, "--out", run) as server:
            until(lambda: (how := status()) and min(each.rounds for each in how.clients[:2]) > 2)
            before = status()
            assert before.run == str(run.resolve())
            assert [each.name for each in before.clients] == ["one", "two", ""]
            provisioning.revoke(federation, "two")
            code, text = finished(two)
            assert (code, "error: the server rejects this client: client `two` (1) is revoked" in text) == (1, True)
            assert status().clients[1].state == "revoked"
            rounds = done()
            until(lambda: done() > rounds + 5)
            control_plane.stop(operator)
            code, text = finished(server)
            assert (code, f"an operator has stopped the server; `quorate resume {run}` continues the run" in text) == (
                0,
                True,
            )
        assert one.poll() is None
        with started("resume", run) as server:
            until(lambda: done() > rounds + 10)
            assert status().clients[1].state == "revoked"
            provisioning.revoke(federation, "one")
            code, text = finished(one)
            assert (code, "client `one` (0) is revoked" in text) == (1, True)
            control_plane.stop(operator)
            assert finished(server)[0] == 0
    assert (federation / "invitations" / "one-home").is_dir()


def test_a_recipe_that_is_not_federated_is_refused(federation, tmp_path):
    other = parse('[program]\nname = "synchronous_sgd"\nsteps = 1\n[optimizer]\nname = "sgd"\nlr = 0.1', "a", tmp_path)
    with pytest.raises(QuorateError, match=r"is not a federated program"):
        server.serve(other, ServerIdentity.load(federation), tmp_path / "run")
    assert not (tmp_path / "run").exists()
    with pytest.raises(QuorateError, match=r"is not a federated program"):
        client.join(federation / "invitations" / "one.json", other)


def test_ports_are_the_federations_unless_others_are_named(federation):
    identity = ServerIdentity.load(federation)
    port, control = identity.registry.port, identity.registry.control_port
    assert operators.Ports().resolve_addresses(identity) == (f"[::]:{port}", f"127.0.0.1:{control}")
    assert operators.Ports("0.0.0.0", "10.0.0.1:5").resolve_addresses(identity) == (f"0.0.0.0:{port}", "10.0.0.1:5")
    with pytest.raises(RecipeError, match="is not an address"):
        operators.Ports("a b").resolve_addresses(identity)


def test_a_run_without_a_control_port_is_refused(tmp_path):
    run_folder.create(tmp_path / "run", load(write_recipe(tmp_path, 1)), "simulator", 3, None, {})
    with pytest.raises(RunError, match="is not a run of `quorate federation serve`"):
        operators.control_address(tmp_path / "run")
