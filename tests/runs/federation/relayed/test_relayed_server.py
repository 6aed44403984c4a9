"""Programs whose ranks exchange messages, over the connections of a federation."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace

import pytest
import tomli_w
import torch

from quorate.core.errors import RecipeError, RunError, Stopped
from quorate.engines.grpc.relay.protocol import Envelope
from quorate.engines.grpc.relay.router import Router
from quorate.network.frames import frame
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.network.serialization import message_specs
from quorate.runs import final_model, run_folder
from quorate.runs import run as runs
from quorate.runs.federation.relayed.relayed_client import run_rank
from quorate.runs.federation.relayed.relayed_server import notify_waiting_clients, run_server
from quorate.runs.recipe.recipe import load
from tests.commands import metrics
from tests.engines.federation_lab import create_identities, run
from tests.programs.split_tasks import TASK
from tests.runs.federation.relay_lab import one_at_a_time, relay_lab
from tests.runs.resuming.own_programs import write_momentum_recipe

FAST = {"absence": 1.0, "keepalive": 0.5, "reconnect": 0.01, "chunk": 1024}


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), 4)


@pytest.fixture(autouse=True)
def _quick(monkeypatch, without_reports):
    one_at_a_time(monkeypatch)


def recipe_of(folder, workers=4, task=TASK, **program):
    """Return a recipe of a small task."""
    (folder / "blobs.py").write_text(task)
    whole = {
        "workers": workers,
        "task": {"name": "blobs.py:blobs"},
        "program": {"name": "split_learning", "steps": 12, "batch": 8} | program,
        "optimizer": {"name": "sgd", "lr": 0.03, "momentum": 0.9},
        "record": {"metrics": 2, "evaluate": 4, "checkpoint": 2},
        "federation": FAST,
    }
    (folder / "recipe.toml").write_text(tomli_w.dumps(whole))
    return load(folder / "recipe.toml")


def same(real, simulated):
    return all(real[name] == simulated[name] for name in ("parameters_sha256", "bytes", "accuracy", "loss", "steps"))


@pytest.mark.slow
@pytest.mark.parametrize("parallel", [False, True])
@pytest.mark.parametrize("last", [0, 1])
def test_split_learning_equals_the_simulation_bitwise_though_clients_reconnect(tmp_path, identities, parallel, last):
    recipe = recipe_of(tmp_path, parallel=parallel, last=last)
    simulated = runs.simulate(recipe, 4, tmp_path / "simulated")

    async def main():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            for step in range(1, 12, 2):
                await it.done(step)
                it.network.fail()
            result = await it.running
            assert [(await client)["accuracy"] for client in clients] == [result["accuracy"]] * 3
            assert sum("reconnecting" in line for line in it.log) > 2
            status = it.server.status()
            assert (status.round, status.rounds, status.state) == (12, 12, "over")
            assert status.accuracy == result["accuracy"]
            return result

    assert same(run(main), simulated)
    recorded = [
        [(line["step"], line.get("accuracy"), line["train_loss"]) for line in metrics(tmp_path / name)]
        for name in ("run", "simulated")
    ]
    assert recorded[0] == recorded[1]
    assert not (tmp_path / "run" / "parameters.safetensors").exists()
    (client,) = (tmp_path / "home-2").glob("*/parameters.safetensors")
    assert client.read_bytes() == (tmp_path / "simulated" / "parameters.safetensors").read_bytes()
    assert final_model.load(client.parent).module(torch.zeros(2, 4)).shape == (2, 3)
    with pytest.raises(RunError, match="is a server's run folder, and only the clients have the model"):
        final_model.load(tmp_path / "run")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gossip", "local_sgd"])
def test_programs_without_a_server_rank_are_only_relayed(tmp_path, identities, name):
    recipe = recipe_of(tmp_path, 3, name=name)
    simulated = runs.simulate(recipe, 3, tmp_path / "simulated")

    async def main():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            result = await it.running
            await asyncio.gather(*clients)
            return result

    assert run(main)["parameters_sha256"] == simulated["parameters_sha256"]


@pytest.mark.integration
def test_the_server_cannot_read_what_clients_send_to_each_other(tmp_path, identities, monkeypatch):
    recipe, seen = recipe_of(tmp_path, parallel=True, steps=2), []
    relay = Router.relay

    def listening(router, src, header, content, data):
        seen.append((header.dst, bytes(content)))
        relay(router, src, header, content, data)

    monkeypatch.setattr(Router, "relay", listening)

    async def main():
        async with relay_lab(tmp_path, recipe, identities) as it:
            await asyncio.gather(*(it.join(number) for number in range(3)), it.running)

    run(main)
    layers = (
        recipe.training(4, None).initial()[:40].numpy().tobytes()
    )  # of the clients; rank 0 sends them to the others
    between = [content for dst, content in seen if dst < 3]
    assert sum(len(content) == len(layers) + 16 for content in between) >= 4
    assert not any(layers[:16] in content for content in between)


@pytest.mark.integration
def test_a_client_that_sends_another_form_of_tensors_is_left_behind(tmp_path, identities):
    recipe = recipe_of(tmp_path)
    (tmp_path / "odd").mkdir()
    odd = recipe_of(tmp_path / "odd", task=TASK.replace("Linear(4, 8)", "Linear(4, 9)").replace("(8, 8)", "(9, 8)"))

    async def main():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(0), it.join(1, odd), it.join(2)]
            assert (await it.running)["steps"] == 12
            await asyncio.gather(clients[0], clients[2])
            with pytest.raises(RunError, match=r"rank 0 has sent float32\[40\] instead of float32\[45\]"):
                await clients[1]
            assert any(line.startswith("client 1 `c1` trains with different code: its `blobs.py`") for line in it.log)

    run(main)


@pytest.mark.integration
def test_a_message_that_was_changed_on_its_way_to_rank_0_excludes_its_sender(tmp_path, identities):
    recipe = recipe_of(tmp_path, steps=30)

    async def main():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            await it.done(3)
            gradient = Envelope(src=1, dst=0, tag=2, tensors=message_specs({"message": (torch.zeros(40),)})[0])
            forged = bytes(176)
            it.server.handle(it.server.members[1], gradient, memoryview(forged), frame(gradient, forged))
            assert (await it.running)["steps"] == 30
            await asyncio.gather(clients[0], clients[2])
            problem = "it has sent rank 0 a message that can't be decrypted: it was modified, repeated or dropped"
            assert any(problem in line for line in it.log)

    run(main)


@pytest.mark.integration
def test_clients_that_do_not_fit_are_rejected_with_the_reason(tmp_path, identities):
    recipe = recipe_of(tmp_path, 3)
    (tmp_path / "other").mkdir()
    other = recipe_of(tmp_path / "other", 3, cut=1)

    async def main():
        async with relay_lab(tmp_path, recipe, identities) as it:
            with pytest.raises(RunError, match=r"its recipe differs from the server's in `program\.cut`"):
                await it.join(0, other)
            with pytest.raises(RunError, match=r"3 workers, clients 0 to 1 and the server, but `c2` has number 2"):
                await it.join(2)
            first = it.join(0)
            while it.server.members[0].stream is None:
                await asyncio.sleep(0.005)
            second = it.join(0)
            with pytest.raises(RunError, match="another process has connected with the same certificate"):
                await first
            clients = [second, it.join(1)]
            await it.done(2)
            with pytest.raises(RunError, match="another process is already taking part as `c1`"):
                await it.join(1)
            await asyncio.gather(it.running, *clients)

    run(main)


@pytest.mark.integration
def test_a_client_that_is_started_again_has_left_the_run(tmp_path, identities):
    recipe = recipe_of(tmp_path, steps=300)

    async def main():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            await it.done(5)
            it.server.members[2].process = "0" * 32  # as if its process had been killed
            it.network.fail()
            with pytest.raises(RunError, match="the run continues without `c2`: its process was restarted"):
                await clients[2]
            await it.done(20)

    run(main)


@pytest.mark.integration
def test_a_recipe_for_more_clients_than_there_are_is_refused(tmp_path, identities):
    async def main():
        async with relay_lab(tmp_path, recipe_of(tmp_path, 6), identities):
            pass

    with pytest.raises(
        RunError, match=r"6 workers \(5 clients and the server\), but federation `federation` has 4 clients"
    ):
        run(main)
    assert not (tmp_path / "run").exists()


@pytest.mark.integration
def test_a_client_that_vanishes_loses_only_its_own_batches(tmp_path, identities):
    recipe = recipe_of(tmp_path, steps=40)

    async def main():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            await it.done(10)
            clients[1].cancel()
            result = await it.running
            await asyncio.gather(clients[0], clients[2])
            assert "client 1 `c1` has left: it was stopped; the others continue" in it.log
            assert "rank 1 has left: it was stopped" in it.log
            return result

    result = run(main)
    assert result["steps"] == 40
    assert result["loss"] < 0.8  # log(3) = 1.1 is chance


@pytest.mark.integration
def test_a_frozen_client_is_disconnected_after_twice_keepalive_and_may_return(tmp_path, identities):
    recipe = recipe_of(tmp_path)
    simulated = runs.simulate(recipe, 4, tmp_path / "simulated")
    federation = recipe.federation.model_copy(update={"keepalive": 0.2, "absence": 60.0})

    async def connected(members):
        while any(each.stream is None for each in members):
            await asyncio.sleep(0.005)

    async def main():
        async with relay_lab(tmp_path, replace(recipe, federation=federation), identities) as it:
            clients, frozen = [it.join(0), it.join(1)], it.server.members[2]
            await connected(it.server.members[:2])
            clients.append(it.join(2))
            await connected([frozen])
            thaw = it.network.freeze()
            while frozen.stream is not None:
                await asyncio.sleep(0.005)
            thaw()
            result = await it.running
            await asyncio.gather(*clients)
            assert any(
                "client 2 `c2` is disconnected: nothing has arrived from it for 0.4 s" in line for line in it.log
            )
            return result

    assert same(run(main), simulated)


@pytest.mark.slow
def test_clients_that_are_started_after_the_end_are_informed_of_it(tmp_path, identities):
    recipe, log = recipe_of(tmp_path, steps=40), list[str]()

    def join(number, port):
        bundle = ClientIdentity.load(identities.parent / f"c{number}.json")
        identity, home = replace(bundle, addresses=(f"127.0.0.1:{port}",)), tmp_path / f"home-{number}"
        return run_rank(identity, recipe, home, part=(number, 3), give_up=0.3, log=log.append)

    async def ends():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            await it.done(10)
            clients[2].cancel()
            result = await it.running
            await asyncio.gather(*clients[:2])
            return result, it.port

    async def inform_again():
        listening = asyncio.get_running_loop().create_future()
        server = ServerIdentity.load(identities)
        serving = notify_waiting_clients(
            tmp_path / "run", recipe, server, "127.0.0.1:0", log.append, listening.set_result
        )
        informing = asyncio.create_task(serving)
        port = await listening
        told = await asyncio.gather(*(join(number, port) for number in range(3)), return_exceptions=True)
        await informing  # at once, and not after `reconnect_grace`
        return told

    result, port = run(ends)
    for number, note in ((0, "is finished; it waits for a server"), (2, "has ended, `quorate resume RUN` on")):
        with pytest.raises(RunError, match="the server has been unreachable for"):
            run(lambda number=number: join(number, port))
        assert note in log[-1]
    *informed, left = run(inform_again)
    assert informed == [{"accuracy": result["accuracy"], "loss": result["loss"]}] * 2
    assert "the run has ended without this client, which has no trained model" in str(left)


@pytest.mark.slow
@pytest.mark.parametrize("program", [{}, {"name": "parameter_server", "colocated": False}], ids=["split", "server"])
def test_the_run_ends_for_all_without_rank_0_and_is_resumed_with_the_same_bits(tmp_path, identities, program):
    recipe = recipe_of(tmp_path, **program)
    simulated = runs.simulate(recipe, 4, tmp_path / "simulated")

    async def ends():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            await it.done(7)
            clients[0].cancel()
            with pytest.raises(RunError, match="client 0 `c0` has left: it was stopped; the program can't continue"):
                await it.running
            for client in clients[1:]:
                with pytest.raises(RunError, match=r"the server has ended this client's run: client 0 `c0` has left"):
                    await client

    async def stops():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            await it.done(9)
            it.server.fail(Stopped("an operator has stopped the server"))
            with pytest.raises(Stopped):
                await it.running
            for client in clients:
                with pytest.raises(
                    RunError, match=r"an operator has stopped the server\nhint: when the server's run is"
                ):
                    await client

    async def resumes():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            result = await it.running
            await asyncio.gather(*clients)
            return result

    run(ends)
    assert run_folder.read(tmp_path / "run")["status"] == "failed"
    run(stops)
    assert run_folder.read(tmp_path / "run")["status"] == "stopped"
    result = run(resumes)
    assert result["parameters_sha256"] == simulated["parameters_sha256"]
    assert [line["step"] for line in metrics(tmp_path / "run")] == list(range(2, 13, 2))


@pytest.mark.integration
def test_a_model_that_can_not_be_cut_there_is_refused_before_clients_connect(tmp_path, identities):
    ports, recipe, own = list[int](), recipe_of(tmp_path, cut=9), ServerIdentity.load(identities)
    serving = run_server(tmp_path / "run", recipe, own, "127.0.0.1:0", on_listening=ports.append)
    with pytest.raises(RecipeError, match="without the first 9, none is left"):
        asyncio.run(serving)
    assert (ports, (tmp_path / "run").exists()) == ([], False)


def serve_until(folder, recipe, identities, step=None):
    """Run a server and three clients, up to a step or to the end; return the result and the log."""

    async def main():
        async with relay_lab(folder, recipe, identities) as it:
            clients = [it.join(number) for number in range(3)]
            if step is not None:
                await it.done(step)
                it.server.fail(Stopped("an operator has stopped the server"))
            result, *_ = await asyncio.gather(it.running, *clients, return_exceptions=True)
            return result, "\n".join(it.log)

    return run(main)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["synchronous_sgd", "local_sgd", "diloco", "streaming_sgd"])
def test_a_client_without_its_home_gets_the_state_of_another(tmp_path, identities, name):
    # Without local momentum, a client has nothing of its own after a synchronisation, at whichever step it is lost.
    recipe_of(tmp_path, 3, name=name, steps=50)
    path = tmp_path / "recipe.toml"
    period = '[period]\nname = "every"\ntau = 2\n' if name in ("local_sgd", "diloco") else ""
    path.write_text(path.read_text().replace("momentum = 0.9", "") + period)
    recipe = load(path)
    simulated = runs.simulate(recipe, 3, tmp_path / "simulated")
    for step, lost in ((13, 2), (30, 0)):
        serve_until(tmp_path, recipe, identities, step)
        shutil.rmtree(tmp_path / f"home-{lost}")
    result, log = serve_until(tmp_path, recipe, identities)
    assert "is missing at `c0`, which gets the model of `c1`" in log
    assert result["loss"] == pytest.approx(simulated["loss"], rel=0.2)
    if name != "streaming_sgd":  # whose workers never have the same model
        assert result["parameters_sha256"] == simulated["parameters_sha256"]


@pytest.mark.slow
def test_a_loss_that_can_not_be_replaced_deletes_no_checkpoint(tmp_path, identities):
    recipe = recipe_of(tmp_path, 3, name="gossip", steps=60)
    serve_until(tmp_path, recipe, identities, 5)
    shutil.copytree(tmp_path / "run", tmp_path / "stale")
    serve_until(tmp_path, recipe, identities, 25)
    kept = list(tmp_path.glob("home-0/*/checkpoints/step*"))
    (tmp_path / "run").rename(tmp_path / "newest")
    (tmp_path / "stale").rename(tmp_path / "run")
    assert "the server's folder is older" in str(serve_until(tmp_path, recipe, identities)[0])
    shutil.rmtree(tmp_path / "run")
    assert "the server has begun a new run" in serve_until(tmp_path, recipe, identities, 3)[1]
    shutil.rmtree(tmp_path / "run")
    (tmp_path / "newest").rename(tmp_path / "run")
    shutil.rmtree(tmp_path / "home-1")
    assert "missing at `c1`, and can't be replaced" in str(serve_until(tmp_path, recipe, identities)[0])
    assert [each.exists() for each in kept] == [True, True]


@pytest.mark.slow
@pytest.mark.parametrize("is_own", [False, True])
def test_a_users_program_resumes_only_if_its_shared_state_was_equal(tmp_path, identities, is_own):
    recipe = load(write_momentum_recipe(tmp_path, is_own, federation=FAST))

    async def train():
        async with relay_lab(tmp_path, recipe, identities) as it:
            clients = [it.join(number) for number in range(2)]
            return await asyncio.gather(it.running, *clients, return_exceptions=True)

    assert all(isinstance(each, RunError) for each in run(train))
    (tmp_path / "fail").unlink()
    server, _, second = run(train)
    if is_own:
        assert server["parameters_sha256"] == runs.simulate(recipe, 2, tmp_path / "whole")["parameters_sha256"]
    else:
        assert isinstance(server, RunError)
        assert "commits `momentum` as shared" in str(second)
