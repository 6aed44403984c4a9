import pytest

from quorate.runs.trackers.parameters import HIDDEN, flatten_settings


def test_tables_and_lists_of_tables_get_dotted_keys():
    settings = {"seed": 1, "codec": [{"name": "top_k", "share": 0.1}], "optimizer": {"betas": [0.9, 0.99]}}
    expected = {"seed": 1, "codec.0.name": "top_k", "codec.0.share": 0.1, "optimizer.betas": [0.9, 0.99]}
    assert flatten_settings(settings) == expected


@pytest.mark.parametrize(
    "key", ["token", "hf_token", "apiKey", "API_KEY", "db_password", "aws_secret_access_key", "auth"]
)
def test_credentials_are_hidden(key):
    assert flatten_settings({"task": {key: "abc"}}) == {f"task.{key}": HIDDEN}


@pytest.mark.parametrize("key", ["tokens", "tokenizer", "key", "passes", "author"])
def test_other_settings_are_kept(key):
    assert flatten_settings({"task": {key: "abc"}}) == {f"task.{key}": "abc"}


def test_urls_lose_their_user_and_query():
    found = flatten_settings({"files": ["https://ann:p@ss@example.org/a.csv?signature=abc"]})
    assert found == {"files": [f"https://{HIDDEN}@example.org/a.csv?{HIDDEN}"]}
