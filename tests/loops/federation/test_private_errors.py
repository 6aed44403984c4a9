"""The server of protected scripts hears the same of a worker that fails, whichever values its data hold."""

from __future__ import annotations

from tempfile import mkdtemp

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.federation.masks.holder import Holder
from quorate.loops.privacy import party_ledger
from quorate.programs.rounds.messages import Farewell, Hello, Reply, Update, Upload, WantsModel, dump_header
from tests.loops.federation.virtual import World

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::quorate.core.errors.QuorateWarning")

MARKERS = (211115, 734343)
FAULTS = {
    "exception": lambda model, marker: float(f"patient {marker}"),
    "exception of torch": lambda model, marker: torch.zeros(2)[marker],
    "huge weight": lambda model, marker: model[0].weight.data.add_(1e9 * marker),
    "infinite weight": lambda model, marker: model[0].weight.data.mul_(1e38).mul_(1e30 * marker),
    "huge logged value": lambda model, marker: quorate.log(price=1e9 * marker),
    "changed buffer": lambda model, marker: model[1].seen.fill_(marker),
    "loaded weights": lambda model, marker: model.load_state_dict({"0.bias": torch.tensor([marker])}, strict=False),
}


def train(machine, protection, fault=None, marker=0, **settings):
    torch.manual_seed(0)
    network = model = nn.Sequential(nn.Linear(2, 1), nn.Identity())
    network[1].register_buffer("seen", torch.zeros(1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    x = torch.randn(8, 2)
    if protection == "opacus":
        engine = pytest.importorskip("opacus").PrivacyEngine(accountant="rdp")
        loader = DataLoader(TensorDataset(x), 8)
        model, optimizer, _ = engine.make_private(
            module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=1.0, max_grad_norm=1.0
        )
    settings |= {
        "workers": 4,
        "steps": 8,
        "period": 2,
        "outlier_ratio": 10,
        "secure_aggregation": protection == "masks",
    }
    with quorate.distributed(model, optimizer, "local_sgd", **settings) as loop:
        while not loop.is_over:
            machine.sleep(1.0)
            optimizer.zero_grad()
            loss = (model(x) - 1).square().mean()
            loss.backward()
            if fault is not None and loop.steps >= 3:
                FAULTS[fault](network, marker)
            optimizer.step()
            quorate.log(loss=loss)


def listen(protection, fault, marker, folder):
    """Return the headers that the server hears from a faulty worker, and that worker."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(mkdtemp(dir=folder))  # for new ledgers
        patch.setattr(party_ledger, "_now", lambda: "2027")
        patch.setattr("secrets.randbits", lambda _: 1)
        world = World(patch)
        world.heard = []
        for number in range(3):
            world.start(train, number, protection=protection)
        faulty = world.start(train, 3, protection=protection, fault=fault, marker=marker)
        world.run(raises=False)
    headers = [dump_header(packet.header) for number, packet in world.heard if number == 3]
    for header in headers:
        header.pop("holder", None)  # a random key
    return headers, faulty


@pytest.mark.promise
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("protection", ["masks", "opacus"])
def test_the_server_hears_the_same_of_a_fault_for_different_data(protection, fault, tmp_path):
    (first, worker), (second, _) = (listen(protection, fault, marker, tmp_path) for marker in MARKERS)
    assert {"hello", "update", "farewell"} <= {each["kind"] for each in first}
    assert first == second
    has_failed = worker.error is not None or any("faults" in each for each in first)
    assert has_failed or fault == "huge logged value"


@pytest.mark.integration
def test_an_error_in_a_key_holder_stays_in_its_own_log(world, monkeypatch, capsys):
    reply = Holder.reply
    failures = [QuorateError("patient 211115", "leave out 734343")]

    def fail_once(self, kind, request):
        if failures:
            raise failures.pop()
        return reply(self, kind, request)

    monkeypatch.setattr(Holder, "reply", fail_once)
    world.heard = []
    for number in range(4):
        world.start(train, number, protection="masks")
    world.run()
    refusals = {packet.header.refusal for _, packet in world.heard if isinstance(packet.header, Reply)}
    assert refusals == {"", "an error has occurred; the worker's log has the details"}
    assert "patient 211115" in capsys.readouterr().err


def test_a_refusal_is_the_only_free_text_that_a_worker_can_send():
    texts = set()
    for header in (Hello, Update, Upload, WantsModel, Farewell, Reply):
        schema = header.model_json_schema()
        for part in (schema, *schema.get("$defs", {}).values()):
            for name, field in part.get("properties", {}).items():
                options = field.get("anyOf", [field.get("items", field)])
                if any(
                    each.get("type") == "string" and not each.keys() & {"const", "enum", "pattern"} for each in options
                ):
                    texts.add(name)
    assert texts == {"refusal"}
