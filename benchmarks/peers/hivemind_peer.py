"""A peer of hivemind that trains what `benchmarks/federations/volunteers.py` does, in an environment of its own.

    PYTHON hivemind_peer.py RECIPE SECONDS [ADDRESS]

It prints its address if it is the first one, and JSON lines on the steps of the model, and on its time. It needs `pip
install hivemind`; the packages of Quorate are taken from the environment that QUORATE_PACKAGES names.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[2]), os.environ["QUORATE_PACKAGES"]]

import hivemind
import torch

from quorate.runs.federation.handshake import load_federated_training
from quorate.runs.recipe import recipe as recipes
from quorate.training.optimizers.lamb import Lamb


def main() -> None:
    """Train until the time is over."""
    path, seconds, known = Path(sys.argv[1]), float(sys.argv[2]), sys.argv[3:]
    torch.set_num_threads(1)
    recipe = recipes.load(path)
    program = recipe.tables["program"]
    training = load_federated_training(recipe, Path(os.environ["QUORATE_DATA"]))
    task, batch = training.task, program["micro_batch"]
    torch.manual_seed(recipe.seed)
    model = task.model()
    own = os.environ.get("NETLAB_ADDR", "127.0.0.1")
    closed = bool(os.environ.get("PEER_CLOSED"))
    dht = hivemind.DHT(
        initial_peers=known, start=True, client_mode=closed, host_maddrs=[] if closed else [f"/ip4/{own}/tcp/0"]
    )
    if not known:
        print(json.dumps({"address": str(dht.get_visible_maddrs()[0])}), flush=True)
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="volunteers",
        target_batch_size=program["batch"],
        batch_size_per_step=batch,
        optimizer=lambda parameters: Lamb(parameters, lr=recipe.tables["optimizer"]["lr"]),
        params=model.parameters(),
        matchmaking_time=3.0,
        averaging_timeout=30.0,
        client_mode=closed,
        delay_optimizer_step=True,
        delay_grad_averaging=True,
        scheduler=lambda each: torch.optim.lr_scheduler.LambdaLR(each, lambda _: 1.0),
    )
    optimizer.load_state_from_peers()
    began, computed = time.monotonic(), 0.0
    threading.Thread(target=lambda: report(optimizer, lambda: computed, began), daemon=True).start()
    order = torch.Generator().manual_seed(os.getpid())
    while time.monotonic() - began < seconds:
        chosen = torch.randint(len(task.train), (batch,), generator=order)
        at = time.monotonic()
        loss = task.loss(model(task.train.x[chosen]), task.train.y[chosen])
        loss.backward()
        computed += time.monotonic() - at
        optimizer.step()
        optimizer.zero_grad()
    os._exit(0)  # its helper processes may wait for others


def report(optimizer: hivemind.Optimizer, computed: Callable[[], float], began: float) -> None:
    """Print the steps of the model, and the seconds that this peer has computed, every 5 seconds."""
    while True:
        time.sleep(5.0)
        line = {"seconds": time.monotonic() - began, "steps": optimizer.local_epoch, "computed": computed()}
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
