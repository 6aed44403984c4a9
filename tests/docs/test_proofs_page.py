"""The examples of audits in `docs/audits.md` work as they stand."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorate.federated.round_log import excluded_clients
from quorate.proofs.commitments import CLIENT_FILE
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import parse

PAGE = (Path(__file__).parents[2] / "docs" / "audits.md").read_text()


def section(title):
    return PAGE.split(f"\n## {title}\n" if not PAGE.startswith(f"## {title}") else f"## {title}\n")[1].split("\n## ")[0]


def block(language, text):
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)[0]


@pytest.mark.integration
def test_the_recipe_detects_its_malicious_clients_and_a_client_verifies_its_reply(
    tmp_path, monkeypatch, capsys, without_reports
):
    server = section("Audits of the server")
    text = block("toml", section("Audits of clients")) + "[comparison]\nclients = 0\n"
    run = tmp_path / "runs" / "hospitals"
    runs.simulate(parse(text, "page", Path()), 20, run)
    assert {each["client"] for each in excluded_clients(run)} == {16, 17, 18, 19}
    records = (run / CLIENT_FILE).read_text().splitlines(keepends=True)
    whose = int(re.search(r'"client":(\d+),"round":3,', "".join(records))[1])
    (tmp_path / "north-home").mkdir()
    (tmp_path / "north-home" / CLIENT_FILE).write_text(
        "".join(line for line in records if f'"client":{whose},' in line)
    )
    monkeypatch.chdir(tmp_path)
    snippet = compile(block("python", server).replace("client=4", f"client={whose}"), "page", "exec")
    exec(snippet, {})
    assert capsys.readouterr().out == "the model contains the reply, unchanged\n"
