"""A client's table between machines, on this machine's loopback, against `quorate predict`."""

from __future__ import annotations

import json

import pytest
import torch

from quorate.cli.federation_prediction import _load_offer
from quorate.core.errors import DataError, RunError
from quorate.runs import final_model
from quorate.serving.prediction_protocols import PredictionProtocol
from quorate.serving.private import federation
from quorate.serving.private.table_schema import describe_table, read_table, require_labels
from tests.commands import call
from tests.engines.federation_lab import create_identities, run
from tests.serving.private.relayed_prediction import predicted

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with a run of a table whose `site.toml` renames and scales a column, and a client's rows."""
    folder = tmp_path_factory.mktemp("table")
    for name in ("owner", "client"):
        (folder / name).mkdir()
    rows = [f"r{i},{5000 + i + 900 * (i % 2)},{'abc'[i % 3]},{('low', 'high')[i % 2]}" for i in range(40)]
    (folder / "owner/t.csv").write_text("\n".join(["id,grams,ward,kind", *rows]))
    (folder / "owner/site.toml").write_text('[columns.size]\nfrom = "grams"\nfactor = 0.001\n')
    (folder / "client/new.csv").write_text("ward,id,grams\na,p,5010\nunseen,q,5950\nb,r,5900\nc,s,4990\n")
    (folder / "r.toml").write_text(
        'workers = 1\n[task]\nname = "table"\nfile = "t.csv"\ntarget = "kind"\nmodel = "linear"\n'
        '[program]\nname = "synchronous_sgd"\nsteps = 20\nbatch = 16\n[optimizer]\nname = "sgd"\nlr = 1.0\n'
    )
    with pytest.MonkeyPatch.context() as patched:
        assert call(patched, "run", folder / "r.toml", "--data", folder / "owner", "--out", folder / "run") == 0
    return folder


@pytest.fixture(scope="module")
def identities(folder):
    return create_identities(folder, 4)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", PredictionProtocol)
def test_a_table_gets_the_labels_of_plain_predict(protocol, folder, identities, monkeypatch, capsys):
    offer, table = _load_offer(folder / "run", None, share_columns=True), folder / "client/new.csv"

    def take_part(bundle, given, log, protocol):
        return run(lambda: predicted(identities, {0: given, protocol.ranks - 1: offer}, protocol))[0][0]

    monkeypatch.setattr(federation, "take_part", take_part)
    assert call(monkeypatch, "predict", folder / "run", table, "--data", folder / "owner") == 0
    plain = [",".join(line.split(",")[:2]) for line in capsys.readouterr().out.split()]
    assert (
        call(monkeypatch, "federation", "predict", folder / "c0.json", "--inputs", table, "--protocol", protocol.value)
        == 0
    )
    captured = capsys.readouterr()
    assert captured.out.split() == plain == ["id,prediction", "p,low", "q,high", "r,high", "s,low"]
    assert "unknown categories" in captured.err


@pytest.mark.parametrize("protocol", PredictionProtocol)
def test_nothing_is_shared_without_the_flag_and_only_the_client_gets_details(protocol, folder, identities, capsys):
    offer = _load_offer(folder / "run", None, share_columns=False)
    assert "--share-columns" in capsys.readouterr().err
    given = {0: lambda schema: read_table(folder / "client/new.csv", schema).x, protocol.ranks - 1: offer}
    (client, *others), log = run(lambda: predicted(identities, given, protocol))
    assert "ask the owner to add --share-columns" in str(client)
    assert all(isinstance(each, RunError) for each in others)
    assert not any("new.csv" in str(each) for each in (*others, *log))


@pytest.mark.parametrize("protocol", PredictionProtocol)
def test_only_the_client_gets_the_text_of_its_encoder_s_exception(protocol, folder, identities):
    offer = _load_offer(folder / "run", None, share_columns=True)
    given = {0: lambda schema: float("patient 54321"), protocol.ranks - 1: offer}
    (client, *others), log = run(lambda: predicted(identities, given, protocol))
    assert "patient 54321" in str(client)
    assert "ValueError" in str(others[-1])
    assert not any("patient" in str(each) for each in (*others, *log))


def test_a_client_s_table_in_another_unit_is_refused_unless_accepted(folder, identities, tmp_path, monkeypatch):
    table = tmp_path / "mg.csv"
    table.write_text("ward,grams\na,5000000\nb,5900000\n")
    offer = _load_offer(folder / "run", None, share_columns=True)
    with pytest.raises(DataError, match="--accept scale"):
        read_table(table, offer.schema)

    def take_part(bundle, encode, log, protocol):
        given = {0: lambda schema: encode(schema).clamp(-1, 1), protocol.ranks - 1: offer}
        return run(lambda: predicted(identities, given, protocol))[0][0]

    monkeypatch.setattr(federation, "take_part", take_part)
    assert call(monkeypatch, "federation", "predict", folder / "c0.json", "--inputs", table, "--accept", "scale") == 0


def test_an_invalid_schema_is_refused(folder):
    valid, table = describe_table(final_model.load(folder / "run").task), folder / "client/new.csv"
    number, *_, target = json.loads(valid)["features"]
    changes = [[{**number, "scale": 0}, target], [{**number, "center": float("nan")}, target], [number, number], []]
    for text in (b"\xff", b"[" * 10_000, *(json.dumps({"features": each}).encode() for each in changes)):
        with pytest.raises(DataError, match="invalid description of columns"):
            read_table(table, text)
    with pytest.raises(RunError, match="predicts class 2, but its owner has named only 2 classes"):
        require_labels(read_table(table, valid), torch.tensor([2]))
