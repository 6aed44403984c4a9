"""Masks and audits on real processes, with the commands of the manual."""

from __future__ import annotations

import time
from pathlib import Path

import quorate
from quorate.network.identity import provisioning
from tests.integrations.launch import run_cases
from tests.loops.federation import audited
from tests.loops.federation.machines import Federation, create, make_batch, require_same, take_step


def invite(net, name, *options):
    """Return the key of a new party."""
    provisioning.invite(net.folder / "net", name, net.folder / f"{name}.json")
    return net.command("federation", "key", net.folder / f"{name}.json", *options).wait().strip()


def case_the_auditor_excludes_a_cheat_among_pinned_members(folder):
    def train(number, **settings):
        training = audited.agreed(Path(str(number)), audited.flip_labels if number == 3 else audited.take_step)
        with quorate.distributed(training.model, training.optimizer, "diloco", audited=training, **settings) as loop:
            for loss in loop.train():
                quorate.log(loss=loss)
        return training.model.state_dict()

    with Federation(folder) as net:
        keys = [invite(net, f"w{number}") for number in range(4)]
        settings = {"secure_aggregation": True, "members": keys, "workers": 4, "period": 2, "audits": 1}
        settings["auditor"] = {"name": "lab", "key": invite(net, "lab", "--auditor")}
        for number, key in enumerate(keys):
            (folder / str(number)).mkdir()
            with (folder / "clients.toml").open("a") as file:
                file.write(f'[[client]]\nnumber = {number}\nkey = "{key}"\ndata = "{number}"\n')
        words = (folder / "lab.json", f"{audited.__file__}:agreed", "--clients", folder / "clients.toml")
        auditor = net.command("federation", "auditor", *words)
        *honest, cheat = (net.join(train, number, **settings) for number in range(4))
        require_same([each.result() for each in honest])
        assert "is excluded from this run" in cheat.wait()
        assert "client 3 is not confirmed: its change has a relative error" in auditor.wait()
        assert "the run is finished" in auditor.log
        assert "13 of 13 updates, and the auditor has confirmed 12; workers excluded: 1" in net.server.wait()


def case_a_fleet_with_masks_goes_on_while_a_key_holder_validates(folder):
    def train(is_slow, federation):
        model, optimizer = create()
        settings = {"federation": federation, "secure_aggregation": True, "workers": 4, "steps": 12, "period": 3}
        with quorate.distributed(model, optimizer, "local_sgd", **settings) as loop:
            while not loop.is_over:
                while is_slow and len(net.rounds()) < 3:
                    time.sleep(0.05)
                take_step(model, optimizer, make_batch(0, loop.steps), pause=0.02)
        return model.state_dict()

    with Federation(folder) as net:
        secret = net.create_secret(4)
        workers = [net.start(train, number == 0, secret) for number in range(4)]
        require_same([each.result() for each in workers])
        assert "the server reads only sums" in net.server.wait()
        assert len(net.rounds()[0]["worker_steps"]) == 3
        assert "stays masked" not in net.server.log.partition("round 3")[0]


if __name__ == "__main__":
    run_cases(globals())
