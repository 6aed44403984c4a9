from __future__ import annotations

import json
import tomllib
import traceback
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from quorate.core.release_rules import RULES_OF_0_9
from quorate.engines.flower.client import FlowerClient

pytest.importorskip("flwr", reason="needs `pip install -e '.[flower]'`, in an environment of its own")

from flwr.app import ConfigRecord, Message, RecordDict
from flwr.supercore.task_identity import TaskIdentity
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import QuorateError, RunError
from quorate.engines.flower.messages import (
    IdentityRequest,
    TaskHeader,
    read_record,
    read_tensors,
    request_id,
    to_record,
    validate_tensors,
)
from quorate.engines.grpc.protocol import PROTOCOL, Failed, ReplyHeader
from quorate.federated.round_log import read_rounds
from quorate.network.frames import MalformedMessage
from quorate.network.serialization import Blob
from quorate.runs import run
from quorate.runs.flower import apps
from quorate.runs.flower.project import write_app
from quorate.runs.recipe.recipe import Recipe, load, parse, resolve
from tests.engines.federation_lab import RECIPE, recipe
from tests.engines.flower.grid import Broken, Grid

CALM = {"quorum": "quorum = 3", "local_only": "local_only = false\nclients = 0"}


@pytest.fixture(autouse=True)
def _within_flower(monkeypatch):
    """Set the numbers that Flower's own processes have, without which it makes no messages."""
    for name in ("_task_id", "_run_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)


def served(where: Path, grid: Grid, chosen: Recipe, log=lambda text: None):
    return apps.serve(where, chosen, grid, log=log, poll=0.01)


def simulated(where: Path, chosen: Recipe) -> str:
    return run.simulate(chosen, chosen.workers, where)["parameters_sha256"]


@pytest.mark.parametrize(
    "more",
    [
        {},
        {"[optimizer]": '[[codec]]\nname = "error_feedback"\n[[codec]]\nname = "top_k"\nratio = 0.05\n[optimizer]'},
        {"[optimizer]": '[algorithm]\nname = "scaffold"\n[optimizer]'},
        {"[optimizer]": "[privacy]\nsecure_aggregation = true\n[optimizer]"},
        {"[optimizer]": '[privacy]\nsecure_aggregation = "pairwise"\n[optimizer]'},
    ],
    ids=["fed_avg", "error_feedback", "scaffold", "key_holders", "pairwise"],
)
def test_a_federation_on_flower_has_the_bits_of_the_simulation(tmp_path, more):
    chosen = recipe(**CALM, **more)
    result = served(tmp_path / "run", Grid(chosen, tmp_path / "homes"), chosen)
    assert result["parameters_sha256"] == simulated(tmp_path / "simulated", chosen)
    assert [line["accepted"] for line in read_rounds(tmp_path / "run")] == [[0, 1, 2]] * 3


def test_an_asynchronous_program_runs_on_flower(tmp_path):
    buffered = RECIPE.replace('name = "federated"', 'name = "fed_buff"\nconcurrency = 3')
    chosen = parse(buffered.replace("cohort = 3\nquorum = 2", "buffer = 2"), "buffered", Path())
    result = served(tmp_path / "run", Grid(chosen, tmp_path / "homes"), chosen)
    assert result["steps"] == 3
    assert all(len(line["accepted"]) >= 2 for line in read_rounds(tmp_path / "run"))


def test_clients_evaluate_the_model_and_train_locally_on_request(tmp_path):
    chosen = recipe(local_only="local_only = true")
    served(tmp_path / "run", Grid(chosen, tmp_path / "homes"), chosen)
    values = json.loads((tmp_path / "run" / "clients.json").read_text())
    for name in ("federated", "alone"):
        assert all(0 < value <= 1 for value in values[name])


@pytest.mark.parametrize("crash", [2, 5, 8])
def test_another_run_of_flowers_resumes_a_killed_one(tmp_path, crash):
    """The bits depend on the residuals of error feedback, which clients store."""
    codec = '[[codec]]\nname = "error_feedback"\n[[codec]]\nname = "top_k"\nratio = 0.05\n[optimizer]'
    chosen = recipe(**CALM, **{"[optimizer]": codec})
    with pytest.raises(Broken):
        served(tmp_path / "run", Grid(chosen, tmp_path / "homes", breaks=crash), chosen)
    assert json.loads((tmp_path / "run" / "run.json").read_text())["status"] == "failed"
    result = served(tmp_path / "run", Grid(chosen, tmp_path / "homes"), chosen)
    assert result["parameters_sha256"] == simulated(tmp_path / "simulated", chosen)


def test_a_run_of_another_recipe_is_not_resumed(tmp_path):
    chosen = recipe(**CALM)
    served(tmp_path / "run", Grid(chosen, tmp_path / "homes"), chosen)
    with pytest.raises(RunError, match="differs in program"):
        served(tmp_path / "run", Grid(chosen, tmp_path / "homes"), recipe(**CALM, rounds="rounds = 4"))


def test_a_client_that_sends_malformed_messages_is_named_and_the_round_continues(tmp_path):
    chosen = recipe(local_only="local_only = false\nclients = 0")

    def spoiled(client: int, reply: RecordDict) -> RecordDict:
        return reply if client != 1 else RecordDict({"quorate": ConfigRecord({"kind": "offer", "header": "{"})})

    result = served(tmp_path / "run", Grid(chosen, tmp_path / "homes", change=spoiled), chosen)
    gone = [each for line in read_rounds(tmp_path / "run") for each in line["gone"]]
    assert result["steps"] == 3
    assert {each["client"] for each in gone} == {1}
    assert all(each["hostile"] and "offer" in each["why"] for each in gone)


def test_replies_with_nan_or_another_shape_are_rejected(tmp_path):
    def spoiled(client: int, reply: RecordDict) -> RecordDict:
        header, content = read_record(reply, (ReplyHeader,))
        if client == 0:
            wrong = torch.full((3,), 1.0)
            blob = Blob({"update": (wrong,)}, 1 << 20)
            changed = header.model_copy(update={"tensors": blob.specs, "bytes": blob.bytes})
            return to_record(changed, blob.read(0, blob.bytes))
        return (
            to_record(header, torch.full((len(content) // 4,), torch.nan).numpy().tobytes()) if client == 1 else reply
        )

    chosen = recipe(local_only="local_only = false\nclients = 0", quorum="quorum = 1")
    served(tmp_path / "run", Grid(chosen, tmp_path / "homes", change=spoiled), chosen)
    first = read_rounds(tmp_path / "run")[0]
    assert first["accepted"] == [2]
    assert {each["client"] for each in first["gone"]} == {0}
    assert {each["client"] for each in first["refused"]} == {1}
    assert "NaN" in first["refused"][0]["why"]


def test_a_disconnected_node_loses_only_its_own_update(tmp_path):
    chosen = recipe(local_only="local_only = false\nclients = 0")
    result = served(tmp_path / "run", Grid(chosen, tmp_path / "homes", vanish={2}), chosen)
    gone = [each for line in read_rounds(tmp_path / "run") for each in line["gone"]]
    assert result["steps"] == 3
    assert {each["client"] for each in gone} == {2}
    assert "disconnected" in gone[0]["why"]


def test_nodes_with_another_recipe_or_a_used_number_are_rejected(tmp_path):
    chosen, said = recipe(**CALM), []
    grid = Grid(chosen, tmp_path / "homes")
    grid.add(7, 1)
    grid.add(8, 2, recipe(**CALM, batch="batch = 10"))
    served(tmp_path / "run", grid, chosen, said.append)
    refused = [text for text in said if "is rejected" in text]
    assert any("its client number 1 is already used by node" in text for text in refused)
    assert any("its recipe differs from the server's in `program." in text for text in refused)


def test_a_reply_that_was_not_accepted_has_no_effect(tmp_path):
    """The memory after a reply is used only if a later request names that reply as accepted."""
    chosen = recipe(
        **CALM, **{"[optimizer]": '[[codec]]\nname = "error_feedback"\n[[codec]]\nname = "sign"\n[optimizer]'}
    )
    client = apps.build_flower_client(chosen, {"partition-id": 0, "num-partitions": 3, "home": str(tmp_path)})
    training = chosen.training(3, None)
    blob = Blob({"parameters": (training.initial(),)}, 1 << 20)

    def asked(round: int, last: str | None) -> tuple[str, bytes]:
        task = TaskHeader(
            id="0" * 32,
            run="a" * 32,
            last=last,
            round=round,
            what="train",
            numbers={},
            tensors=blob.specs,
            bytes=blob.bytes,
        )
        task = task.model_copy(update={"id": request_id(task.model_copy(update={"last": None}), blob.sha256)})
        header, content = read_record(client.handle(to_record(task, blob.read(0, blob.bytes))), (ReplyHeader, Failed))
        assert isinstance(header, ReplyHeader)
        return header.id, content

    first, said = asked(0, None)
    assert asked(0, None) == (first, said)
    _, dropped = asked(1, None)
    _, again = asked(2, None)
    asked(0, None)
    _, accepted = asked(1, first)
    assert dropped != accepted
    assert again != said


def test_a_client_reports_why_it_has_failed(tmp_path):
    chosen = recipe(**CALM)
    client = apps.build_flower_client(chosen, {"partition-id": 0, "num-partitions": 3, "home": str(tmp_path)})
    task = TaskHeader(id="0" * 32, run="a" * 32, last=None, round=0, what="dance", numbers={}, tensors=(), bytes=0)
    header, _ = read_record(client.handle(to_record(task)), (ReplyHeader, Failed))
    assert isinstance(header, Failed)
    assert "dance" in header.why


@pytest.mark.parametrize(
    "node",
    [{}, {"partition-id": "0"}, {"partition-id": -1}, {"partition-id": 3, "num-partitions": 3}, {"partition-id": True}],
)
def test_an_invalid_node_configuration_is_refused_with_a_hint(node):
    with pytest.raises(RunError, match=r"hint: .*partition-id="):
        apps.build_flower_client(recipe(**CALM), node)


def test_peer_to_peer_programs_are_refused(tmp_path):
    peers = tmp_path / "peers.toml"
    peers.write_text(
        '[task]\nname = "digits"\n[program]\nname = "local_sgd"\nsteps = 3\n[optimizer]\nname = "sgd"\nlr = 0.1\n'
    )
    with pytest.raises(RunError, match="is not a federated program"):
        write_app(tmp_path / "app", load(peers), tmp_path)


@given(st.dictionaries(st.text(max_size=9), st.one_of(st.text(max_size=60), st.integers(-9, 9), st.binary(max_size=9))))
def test_malformed_records_are_refused(told):
    with pytest.raises(MalformedMessage):
        read_record(RecordDict({"quorate": ConfigRecord(told)}), (TaskHeader, ReplyHeader))


@given(st.integers(0, 2000), st.integers(0, 200))
def test_tensors_of_other_lengths_than_declared_are_refused(cut, more):
    blob = Blob({"update": (torch.arange(200.0),)}, 1 << 20)
    content = (blob.read(0, blob.bytes) + bytes(more))[: max(0, blob.bytes + more - cut)]
    limits = {"update": (torch.zeros(200),)}
    if len(content) == blob.bytes:
        validate_tensors(blob.specs, blob.bytes, content, limits)
        assert len(read_tensors(blob.specs, content)["update"][0]) == 200
    else:
        with pytest.raises(MalformedMessage):
            validate_tensors(blob.specs, blob.bytes, content, limits)


def test_flower_accepts_the_apps_folder(tmp_path):
    from flwr.common.config import validate_config

    (tmp_path / "mine.py").write_text(
        "from quorate.tasks.digits import digits\n\n\ndef own(*, hidden: int = 64):\n    return digits(hidden=hidden)\n"
    )
    chosen = tmp_path / "own.toml"
    chosen.write_text(recipe(**CALM).to_toml().replace('name = "digits"', 'name = "mine.py:own"'))
    write_app(tmp_path / "app", load(chosen), tmp_path / "out")
    project = tomllib.loads((tmp_path / "app" / "pyproject.toml").read_text())
    valid, errors, _ = validate_config(project, True, tmp_path / "app")
    assert valid, errors
    held = load(tmp_path / "app" / "federation_app" / "recipe.toml")
    assert held.tables["task"]["name"] == "mine.py:own"
    assert held.task(None).train
    with pytest.raises(RunError, match="not empty"):
        write_app(tmp_path / "app", load(chosen), tmp_path / "out")


def test_a_node_that_reads_tables_like_version_0_3_is_rejected(tmp_path, monkeypatch):
    (tmp_path / "t.csv").write_text("pain,sick\n" + "None,no\nMild,yes\nSevere,no\nMild,no\n" * 15)
    monkeypatch.setenv("QUORATE_DATA", str(tmp_path))
    task = {"name": "table", "file": "t.csv", "target": "sick"}
    whole = {"workers": 1, "program": {"name": "federated", "rounds": 1}, "optimizer": {"name": "sgd", "lr": 0.1}}
    chosen = resolve(whole | {"task": task}, "new", tmp_path)
    grid = Grid(chosen, tmp_path / "homes")
    grid.add(7, 0, resolve(whole | {"task": task | {"preprocessing": "0.3"}}, "old", tmp_path))
    said = []
    apps.serve(tmp_path / "run", chosen, grid, tmp_path, said.append, poll=0.01)
    refusal = "node 7 is rejected: its recipe differs from the server's in `task.preprocessing`"
    assert any(each.startswith(refusal) for each in said)
    assert "node 100 is client 0" in said


@pytest.mark.parametrize("secure", ["false", "true"])
def test_early_stopping_scores_the_last_model(tmp_path, secure):
    more = f'[early_stopping]\nmetric = "loss"\nvalidation = 0.2\n[privacy]\nsecure_aggregation = {secure}\n[optimizer]'
    chosen = recipe(**CALM, rounds="rounds = 1", **{"[optimizer]": more})
    result = served(tmp_path / "run", Grid(chosen, tmp_path / "homes"), chosen)
    assert "last_clients_loss" in (tmp_path / "run" / "metrics.jsonl").read_text()
    assert result["parameters_sha256"] == simulated(tmp_path / "simulated", chosen)


def test_a_protected_client_keeps_the_values_of_its_error(tmp_path, capsys):
    protected = {"[optimizer]": "[privacy]\nsecure_aggregation = true\nvalue_range = 1e-6\n[optimizer]"}
    chosen = recipe(**CALM, **protected, patience="patience = 0.5")
    reasons = set()

    def note_failure(client, reply):
        header, _ = read_record(reply, (ReplyHeader, Failed))
        if isinstance(header, Failed):
            reasons.add(header.why)
        return reply

    with pytest.raises(RunError, match="raise `value_range`"):
        served(tmp_path / "run", Grid(chosen, tmp_path, change=note_failure), chosen)
    assert reasons == {
        "an entry of the update is too large: secure aggregation encodes up to 1e-06; raise `value_range` in [privacy]"
        " of all recipes, or lower the learning rate; the client's log has the details"
    }
    assert "hint: value_range = " in capsys.readouterr().err


@pytest.mark.parametrize("is_protected", [False, True])
def test_flower_gets_no_exception_of_a_protected_client_that_fails_to_load(tmp_path, capsys, is_protected):
    (tmp_path / "task.py").write_text("def task():\n    float('Erika Muster')\n")
    privacy = "[privacy]\nsecure_aggregation = true\n" if is_protected else ""
    (tmp_path / "r.toml").write_text(RECIPE.replace('"digits"', '"task.py:task"').replace("quorum = 2", "") + privacy)
    message = Message(to_record(IdentityRequest(protocol=PROTOCOL)), dst_node_id=1, message_type="query")
    context = SimpleNamespace(node_config={"partition-id": 0, "home": str(tmp_path)})
    with pytest.raises(QuorateError) as caught:
        apps.client_app(tmp_path / "r.toml")(message, context)
    assert ("Erika Muster" in "".join(traceback.format_exception(caught.value))) != is_protected
    assert ("Erika Muster" in capsys.readouterr().err) == is_protected


def test_a_node_loads_its_task_by_the_rules_that_the_server_states(tmp_path, monkeypatch):
    (tmp_path / "r.toml").write_text(RECIPE)
    monkeypatch.setattr(FlowerClient, "identify", lambda self, content: seen.append(self.runtime.rules) or content)
    seen = []
    content = to_record(IdentityRequest(protocol=PROTOCOL), rules=RULES_OF_0_9)
    context = SimpleNamespace(node_config={"partition-id": 0, "home": str(tmp_path)})
    apps.client_app(tmp_path / "r.toml")(Message(content, dst_node_id=1, message_type="query"), context)
    assert seen == [RULES_OF_0_9]


def test_a_node_of_0_9_is_rejected_with_both_versions(tmp_path, monkeypatch):
    header = json.dumps({"protocol": 1, "number": 0, "configuration": {"quorate": "0" * 64}, "facts": {}})
    reply = RecordDict({"quorate": ConfigRecord({"kind": "present", "header": header})})
    monkeypatch.setattr(FlowerClient, "identify", lambda self, content: reply)
    chosen, log = recipe(patience="patience = 0.5", gathering="gathering = 0.1"), []
    with pytest.raises(RunError):
        served(tmp_path / "run", Grid(chosen, tmp_path), chosen, log.append)
    assert any("is rejected: it runs quorate 0.9 or earlier (protocol 1), but the server runs" in each for each in log)
