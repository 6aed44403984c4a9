from __future__ import annotations

import datetime
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import DataError, RecipeError
from quorate.network.identity import client_registry
from quorate.network.identity.client_registry import RegisteredClient, Registry

LATER = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
MEMBER = RegisteredClient(name="a", fingerprint="0" * 64, expires=LATER)
KNOWN = Registry(federation="f", addresses=("localhost:9092",), port=9092, control_port=9093, clients=(MEMBER,))


def test_a_registry_round_trips(tmp_path):
    client_registry.write(tmp_path, KNOWN)
    assert client_registry.read(tmp_path) == KNOWN


def test_a_client_is_found_by_its_name_in_upper_or_lower_case():
    assert KNOWN.client("A") == (0, MEMBER)
    with pytest.raises(RecipeError, match="federation `f` has no client `b`\nhint: `quorate federation list"):
        KNOWN.client("b")


@pytest.mark.parametrize(
    "change",
    [
        {"port": 0},
        {"clients": [json.loads(MEMBER.model_dump_json())] * 2},
        {"clients": [{"name": "a"}]},
        {"clients": [json.loads(MEMBER.model_dump_json()) | {"state": "welcome"}]},
        {"clients": [json.loads(MEMBER.model_dump_json()) | {"fingerprint": "z" * 64}]},
        {"surprise": 1},
    ],
)
def test_a_registry_that_contradicts_itself_is_refused(tmp_path, change):
    whole = json.loads(KNOWN.model_dump_json()) | change
    (tmp_path / client_registry.FILE).write_text(json.dumps(whole))
    with pytest.raises(DataError, match=r"federation\.json` is damaged: "):
        client_registry.read(tmp_path)


@given(content=st.binary(max_size=200))
def test_arbitrary_bytes_are_reported_as_damaged(content, tmp_path_factory):
    folder = tmp_path_factory.mktemp("federation")
    (folder / client_registry.FILE).write_bytes(content)
    with pytest.raises(DataError, match="is damaged"):
        client_registry.read(folder)


def test_a_folder_without_a_federation_is_named(tmp_path):
    with pytest.raises(DataError, match=f"hint: quorate federation init {tmp_path}"):
        client_registry.read(tmp_path)


@pytest.mark.parametrize("name", ["", ".", "..", "../a", "a/b", "a b", "-rf", ".hidden", "a\n", "ä", "a" * 41, "a\0"])
def test_a_name_that_could_be_a_path_or_a_flag_is_refused(name):
    with pytest.raises(RecipeError, match="can't be named"):
        client_registry.require_name(name, "a client")
