from __future__ import annotations

import json
import shutil

import pytest
import typer
from typer.testing import CliRunner

from quorate.cli.proof import audit_server
from tests.proofs.served import dropped, serve

APP = typer.Typer()
APP.command()(audit_server)


@pytest.fixture(scope="module")
def forged(tmp_path_factory):
    return serve(tmp_path_factory.mktemp("served") / "run", dropped)


@pytest.mark.integration
def test_prints_the_extent_of_the_audit_and_the_affected_client(forged, tmp_path):
    found = CliRunner().invoke(APP, [str(forged), "--json"])
    assert found.exit_code == 1
    first, second, third, last = found.stdout.splitlines()
    assert first == "4 rounds with 16 replies: 16 clients' records checked; all server steps recomputed"
    assert second == "round 3, client 2: its reply is missing in the model"
    assert third == "FAILED: the server has deviated from the protocol"
    (finding,) = json.loads(last)["findings"]
    assert finding == {"round": 3, "client": 2, "what": "its reply is missing in the model"}
    rest = shutil.copytree(forged, tmp_path / "run", ignore=shutil.ignore_patterns("replies", "said.jsonl"))
    found = CliRunner().invoke(APP, [str(rest)])
    assert found.exit_code == 0
    assert found.stdout.splitlines() == [
        "4 rounds with 16 replies: no clients' records; no server step recomputed, as replies are not archived",
        "passed",
    ]
