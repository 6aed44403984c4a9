"""Identical workers with one secret, and an operator who watches and steers their run."""

from __future__ import annotations

import os
import re
import time
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest
import torch
from safetensors.torch import load_file

import quorate
from quorate.core.jsonl import read_lines
from quorate.engines.grpc.server_storage import ServerStore
from quorate.loops.federation.server import enrolment, storage
from quorate.network.identity import provisioning
from tests.commands import until
from tests.integrations.launch import run_cases
from tests.loops.federation.histories import ALL_CASES
from tests.loops.federation.machines import Federation, create, find_port, make_batch, require_same, take_step

TRACKER = """
import json, quorate

class Lines(quorate.Tracker):
    def log(self, metrics):
        with open(__file__ + ".jsonl", "a") as file:
            file.writelines(json.dumps(each) + "\\n" for each in metrics.values())
"""


def train(number=0, go=None, rate=0.01, pause=0.0, **settings):
    """Train slowly until the file `go` exists; return the state, and the rate of each step."""
    model, optimizer = create()
    optimizer.param_groups[0]["lr"] = rate
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, settings.get("steps", 10**6))
    rates = {}
    with quorate.distributed(model, optimizer, "streaming_sgd", scheduler=schedule, **settings) as loop:
        Path("training").touch()
        while not loop.is_over:
            step = loop.steps
            quorate.log(loss=torch.tensor(2.5), accuracy=0.25)
            take_step(model, optimizer, make_batch(number, loop.steps), 0.2 if go and not go.exists() else pause)
            rates[step] = optimizer.param_groups[0]["lr"]
            schedule.step()
    return model.state_dict(), rates


def await_training(workers):
    until(lambda: all((each.folder / "training").exists() for each in workers), 200)


def read_page(server, pattern):
    until(lambda: re.search(pattern, server.log), 30)
    with urlopen(re.search(pattern, server.log)[0]) as answer:
        return answer.read().decode()


def case_replicas_share_a_secret_and_are_seen_everywhere(folder):
    tracker = folder.parent / "lines.py"
    tracker.write_text(TRACKER)
    page, metrics = find_port(), find_port()
    with Federation(folder, "--page", page, "--metrics", metrics, "--track", f"{tracker}:Lines") as net:
        secret = net.create_secret(3)
        secret.chmod(0o440)
        os.environ["FLEET"] = secret.read_text()
        settings = {"steps": 300, "workers": 3, "go": folder / "go"}
        workers = [net.start(train, federation=each, **settings) for each in (secret, secret, "env:FLEET")]
        await_training(workers)
        net.start(train, federation=secret, **settings)
        until(lambda: "all 3 places of the secret `fleet` are taken" in net.server.log, 30)
        until(lambda: any(each.keys() >= {"loss", "steps_per_second"} for each in net.rounds()), 30)
        status = net.status()
        names = [each["name"] for each in status["clients"]]
        assert len(set(names)) == 3
        for each in (status, *status["clients"]):
            assert each["training"]["values"] == pytest.approx({"loss": 2.5, "accuracy": 0.25})
            assert 0 < each["training"]["steps_per_second"] < 7
        text = read_page(net.server, rf"http://\S+:{page}\S*")
        assert all(each in text for each in (*names, "2.5", "accuracy"))
        text = read_page(net.server, rf"http://\S+:{metrics}/metrics")
        assert "quorate_loss 2.5" in text
        assert f'quorate_worker_bytes_up{{worker="{names[2]}"}}' in text

        assert "this is the model of step" in net.command("export", net.run).wait()
        create()[0].load_state_dict(load_file(net.run / "model.safetensors"))
        assert "federation stop" in net.command("federation", "rewind", net.run, "--step", 0).wait()

        assert "is withdrawn" in net.command("federation", "revoke", folder / "net", "fleet").wait()
        assert "its secret has been withdrawn" in net.start(train, federation=secret, **settings).wait()
        net.command("federation", "revoke", folder / "net", names[0]).wait()
        revoked = next(each for each in workers if f"as `{names[0]}`" in each.log)
        assert "revoked" in revoked.wait()
        settings["go"].touch()
        states = [each.result()[0] for each in workers if each is not revoked]
        net.server.wait()
        require_same([*states, load_file(net.run / "parameters.safetensors")])

        assert "report.html" in net.command("report", net.run).wait()
        assert names[1] in (net.run / "report.html").read_text()
        assert "quorate export" in net.command("predict", net.run, secret).wait()
        tracked = [each for each in read_lines(Path(f"{tracker}.jsonl")) if f"worker/{names[1]}/loss" in each]
        assert tracked[0]["loss"] == pytest.approx(2.5)
        assert tracked[0].keys() >= {"waiting_share", "bytes_up"}


def case_a_finished_run_goes_on_and_goes_back(folder):
    with Federation(folder) as net:
        settings = {"codec": "identity", "overlap": 1, "fragments": 1}
        finished, _ = net.join(train, 0, steps=20, **settings).result()
        net.server.wait()
        net.serve("--steps", 40)
        assert "with --steps" in net.join(train, 0, steps=20, **settings).wait()
        _, rates = net.join(train, 0, steps=40, **settings).result()
        assert rates == pytest.approx({step: 0.01 * (1 - step / 40) for step in range(20, 40)})
        assert "finished after 40 steps" in net.server.wait()

        net.command("export", net.run, "--step", 20).wait()
        require_same([finished, load_file(net.run / "model.safetensors")])
        assert "no model of step 19" in net.command("federation", "rewind", net.run, "--step", 19).wait()
        with closing(ServerStore(net.run / storage.STORE)) as store:
            saved = storage.load_run(store)
            verdicts = {"suspects": [6], "excluded": [7], "version": saved.record.version + 1}
            storage.commit(store, saved._replace(record=saved.record.model_copy(update=verdicts)))
        assert "back at step 20" in net.command("federation", "rewind", net.run, "--step", 20).wait()
        assert net.status()["training"]["step"] == 20
        rewound = storage.read_run(net.run / storage.STORE).record
        assert (rewound.step, rewound.suspects, rewound.excluded) == (20, [6], [7])
        net.server = net.command("resume", net.run)
        again, lower = net.join(train, 0, rate=1e-9, steps=40, **settings).result()
        assert lower == pytest.approx({step: 1e-7 * rate for step, rate in rates.items()}, rel=1e-6, abs=0)
        torch.testing.assert_close(again["0.weight"], finished["0.weight"], rtol=0, atol=1e-7)


def case_running_workers_go_back_with_their_server(folder):
    with Federation(folder) as net:
        go = folder / "go"
        workers = [net.join(train, each, steps=100, workers=2, go=go) for each in range(2)]
        until(lambda: any(each["step"] > 12 for each in net.rounds()), 30)
        net.command("federation", "stop", net.run).wait()
        net.server.wait()
        net.command("federation", "rewind", net.run, "--step", 0).wait()
        lines = len(net.rounds())
        net.server = net.command("resume", net.run)
        until(lambda: all("replaces this worker's model" in each.log for each in workers), 60)
        go.touch()
        require_same([each.result()[0] for each in workers])
        assert net.rounds()[lines]["step"] < 5
        for each in workers:
            rates = each.result()[1]
            assert rates == pytest.approx({step: 0.01 * (1 - step / 100) for step in rates})


def case_replicas_with_one_invitation_do_not_take_turns(folder):
    with Federation(folder) as net:
        settings = {"steps": 1000, "go": folder / "go"}
        evicted = net.join(train, 0, **settings)
        await_training([evicted])
        second = net.join(train, 0, **settings)
        assert "--members" in evicted.wait()
        assert "another process is training" in net.join(train, 0, timeout=2, **settings).wait()
        assert not second.has_ended


def case_a_server_that_cannot_write_says_so(folder):
    with Federation(folder) as net:
        net.join(train, 0, steps=1000, go=folder / "go")
        net.await_rounds(1)
        (net.run / "metrics.jsonl").unlink()
        (net.run / "metrics.jsonl").mkdir()
        assert f"the server can't write to `{net.run}`" in " ".join(net.server.wait().split())


def case_workers_that_are_invited_late_and_join_at_once_all_get_in(folder):
    count = 100 if ALL_CASES else 20
    with Federation(folder) as net:
        until(lambda: "listens" in net.server.log, 30)
        secret = net.create_secret(count)
        own = [provisioning.invite(folder / "net", f"w{each}", folder / f"w{each}.json") for each in range(count // 2)]
        files = [secret if each >= len(own) else folder / f"w{each}.json" for each in range(count)]
        workers = [net.start(train, federation=each, steps=2, workers=count) for each in files]
        await_training(workers)
        require_same([each.result()[0] for each in workers])
        assert not [each.log for each in workers if "error" in each.log.lower()]


def case_the_servers_memory_is_flat_while_workers_change(folder):
    rounds = 5000 if ALL_CASES else 300
    enrolment._AWAY_SECONDS = 1.0
    with Federation(folder) as net:
        settings = {"federation": net.create_secret(8), "steps": 10**6, "pause": 0.005}
        workers = []
        memory = []
        while not memory or memory[-1][0] < rounds:
            workers.append(net.start(train, len(workers), **settings))
            await_training(workers[-1:])
            time.sleep(0.3)
            if len(workers) > 3:
                workers[-4].kill()
            if lines := net.rounds():
                memory.append((lines[-1]["round"], psutil.Process(net.server.pid).memory_info().rss / 1e6))
        print(f"{len(workers)} workers; the server's rounds and MB: {sorted(dict(memory).items())}", flush=True)
        assert memory[-1][1] < next(size for round, size in memory if round >= rounds / 5) + 5


if __name__ == "__main__":
    run_cases(globals())
