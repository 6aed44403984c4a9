import json
import tomllib

import pytest

from tests.commands import call, refusal

TABLE = "id;age;sick\n" + "".join(f"{row + 1};{20 + row % 40},5;{'yes' if row % 3 else 'no'}\n" for row in range(40))


@pytest.mark.integration
def test_a_table_is_shown_as_it_is_read(tmp_path, monkeypatch, capsys):
    (tmp_path / "patients.csv").write_text(f"Patients of 2024;;\n{TABLE}")
    assert call(monkeypatch, "data", tmp_path / "patients.csv", "--json") == 0
    *shown, last = capsys.readouterr().out.splitlines()
    assert shown[0].endswith("patients.csv: 40 rows")
    assert "patients.csv: left out the 1 lines above the header" in shown
    rows = {" ".join(line.split()) for line in shown}
    assert any(row.startswith("age number 20.5 to 59.5, median ") for row in rows)
    found = json.loads(last)
    assert {each["name"]: each["kind"] for each in found["columns"]} == {
        "id": "key",
        "age": "number",
        "sick": "category",
    }


@pytest.mark.integration
def test_people_correct_how_a_table_is_read(tmp_path, monkeypatch, capsys):
    (tmp_path / "patients.csv").write_text(TABLE)
    assert call(monkeypatch, "data", tmp_path / "patients.csv", "--write") == 0
    site = tmp_path / "site.toml"
    assert tomllib.loads(site.read_text())["columns"]["id"] == {"kind": "key"}
    site.write_text(site.read_text().replace('"number"', '"category"'))
    assert call(monkeypatch, "data", tmp_path / "patients.csv") == 0
    assert "age category" in " ".join(capsys.readouterr().out.split())
    assert "exists already" in refusal(monkeypatch, capsys, "data", tmp_path / "patients.csv", "--write")
    site.write_text("[columns.age]\nkindd = 'number'")
    assert "did you mean `kind`?" in refusal(monkeypatch, capsys, "data", tmp_path / "patients.csv")


def test_the_tokens_that_a_language_model_learns_are_shown(tmp_path, monkeypatch, capsys):
    chat = [{"role": "user", "content": "[red]Hi\x1b[2J\nLEARNT"}, {"role": "assistant", "content": "Yo"}]
    (tmp_path / "c.jsonl").write_text(f"{json.dumps({'messages': chat})}\n" * 2)
    assert call(monkeypatch, "data", tmp_path / "c.jsonl", "--model", "gpt", "--show", 1, "--json") == 0
    first, *lines, last = capsys.readouterr().out.splitlines()
    assert first.endswith("c.jsonl: 2 documents, 74 tokens, 6 are learnt")
    assert lines == [
        "read 2 records as chats (`messages`)",
        "",
        "`c.jsonl`, line 1: 37 tokens",
        r"  context    34 | user\n",
        r"  context       | [red]Hi\x1b[2J\n",
        r"  context       | LEARNT<end>assistant\n",
        "   LEARNT     3 | Yo<end>",
    ]
    assert json.loads(last)["examples"][0]["runs"][1] == {"learnt": True, "tokens": [89, 111, 256], "text": "Yo<end>"}
    assert "--model NAME" in refusal(monkeypatch, capsys, "data", tmp_path / "c.jsonl")
