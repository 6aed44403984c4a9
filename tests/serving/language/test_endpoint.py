"""The API that programs for language models speak, over HTTP, with a model that says what it is told."""

from __future__ import annotations

import json
import socket
import threading
import time
import urllib.error
import urllib.request

import pytest
import torch

from quorate.serving.endpoint.access import Access
from quorate.serving.endpoint.http_endpoint import Endpoint, listening
from quorate.serving.language.completions import Completions
from quorate.serving.language.endpoint import completions_api
from quorate.serving.language.request import Request
from tests.commands import until
from tests.network.http_requests import ask
from tests.tasks.language.scripted_model import Says

HELLO = [{"role": "user", "content": "Hello"}]
TOOLS = [{"type": "function", "function": {"name": "weather"}}]


@pytest.fixture(scope="module")
def completions():
    return Completions(Says("one two END three"), "mine", 8)


@pytest.fixture(scope="module")
def url(completions):
    with listening("127.0.0.1:0", Endpoint(None, dict, dict), completions_api(completions)) as found:
        yield found


def post(url, path, **content):
    body = json.dumps({"model": "mine", "temperature": 0, "max_tokens": 50} | content).encode()
    try:
        with urllib.request.urlopen(f"{url}/v1/{path}", body, timeout=60) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_texts_are_continued_and_counted(url):
    reply = json.loads(post(url, "completions", prompt=["a", "bc"], n=2)[1])
    assert [each["text"] for each in reply["choices"]] == ["one two END three"] * 4
    assert [each["index"] for each in reply["choices"]] == [0, 1, 2, 3]
    assert {each["finish_reason"] for each in reply["choices"]} == {"stop"}
    assert reply["usage"] == {"prompt_tokens": 3, "completion_tokens": 72, "total_tokens": 75}


def test_a_chat_is_answered_up_to_a_stop_text(url):
    messages = [{"role": "user", "content": [{"type": "text", "text": "Hello"}]}]
    reply = json.loads(post(url, "chat/completions", messages=messages, stop="END")[1])
    assert reply["object"] == "chat.completion"
    assert reply["choices"][0]["message"] == {"role": "assistant", "content": "one two "}


def test_a_streamed_answer_comes_in_parts_that_end_with_done(url):
    options = {"stream": True, "stream_options": {"include_usage": True}}
    status, text = post(url, "chat/completions", messages=[{"role": "user", "content": "Hello"}], **options)
    *parts, done, rest = text.split("\n\n")
    parts = [json.loads(each.removeprefix("data: ")) for each in parts]
    assert (status, done, rest) == (200, "data: [DONE]", "")
    assert parts[0]["choices"][0]["delta"] == {"role": "assistant", "content": ""}
    assert "".join(each["choices"][0]["delta"]["content"] for each in parts[:-1]) == "one two END three"
    assert [each["choices"][0]["finish_reason"] for each in parts[:-1]] == [None] * (len(parts) - 2) + ["stop"]
    assert parts[-1]["choices"] == []
    assert parts[-1]["usage"]["completion_tokens"] == 18


@pytest.mark.parametrize(
    ("path", "content", "status", "param"),
    [
        ("completions", {"prompt": "a", "model": "other"}, 404, "model"),
        ("completions", {"prompt": "a", "temperature": -1}, 400, "temperature"),
        ("completions", {"prompt": [1.5]}, 400, "prompt"),
        ("completions", {"prompt": [300]}, 400, "prompt"),
        ("completions", {"prompt": "a", "logprobs": 21}, 400, "logprobs"),
        ("completions", {"prompt": "a", "stop": [1]}, 400, "stop"),
        ("completions", {"prompt": "a", "min_p": float("nan")}, 400, "min_p"),
        ("completions", {"prompt": ["a", "b" * 65], "stream": True}, 400, "prompt"),
        ("completions", {"prompt": ["a"] * 33, "n": 128}, 400, "prompt"),
        ("completions", {}, 400, "prompt"),
        ("chat/completions", {"messages": HELLO * 9}, 400, "messages"),
        ("chat/completions", {"messages": HELLO, "top_logprobs": 2}, 400, "top_logprobs"),
        ("chat/completions", {"messages": HELLO, "echo": True}, 400, "echo"),
        ("chat/completions", {"messages": HELLO, "tools": TOOLS}, 400, "tools"),
        ("chat/completions", {"messages": HELLO, "tool_choice": "required"}, 400, "tool_choice"),
        ("chat/completions", {"messages": [{"role": "assistant", "tool_calls": TOOLS}]}, 400, "messages"),
        ("completions", {"prompt": "a", "stream": True, "n": 0}, 400, "n"),
        ("chat/completions", {"messages": [{"role": "user"}]}, 400, "messages"),
        ("chat/completions", {"messages": []}, 400, "messages"),
        ("embeddings", {}, 404, None),
    ],
)
def test_errors_use_the_openai_format(url, path, content, status, param):
    found, text = post(url, path, **content)
    error = json.loads(text)["error"]
    assert (found, error["param"], error["type"]) == (status, param, "invalid_request_error")
    assert error["message"]


def test_several_requests_are_answered_at_once_and_too_many_are_refused(url, completions, monkeypatch):
    all_there, found, compute = threading.Event(), [], completions.model.compute

    def waits(*given):
        assert all_there.wait(60)
        return compute(*given)

    monkeypatch.setattr(completions.model, "compute", waits)
    threads = [threading.Thread(target=lambda: found.append(post(url, "completions", prompt="a")[0])) for _ in range(8)]
    for each in threads:
        each.start()
    while completions.waiting() < 8:
        time.sleep(0.01)
    assert post(url, "completions", prompt="a")[0] == 503
    all_there.set()
    for each in threads:
        each.join()
    assert found == [200] * 8
    assert completions.waiting() == 0


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")  # which it says of /v1/completions
def test_the_openai_package_reads_all_replies(url):
    openai = pytest.importorskip("openai")
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        assert [each.id for each in client.models.list()] == ["mine"]
        text = client.completions.create(model="mine", prompt="a", temperature=0, max_tokens=3)
        assert (text.choices[0].text, text.choices[0].finish_reason) == ("one", "length")
        messages = [{"role": "user", "content": "Hello"}]
        parts = client.chat.completions.create(model="mine", messages=messages, temperature=0, stream=True)
        assert "".join(each.choices[0].delta.content for each in parts) == "one two END three"
        with pytest.raises(openai.NotFoundError):
            client.completions.create(model="other", prompt="a")
        with pytest.raises(openai.BadRequestError):
            client.completions.create(model="mine", prompt="a", temperature=-1)
        assert client.models.retrieve("mine").id == "mine"
        with pytest.raises(openai.NotFoundError):
            client.models.retrieve("other/model")
        with pytest.raises(openai.BadRequestError) as refused:
            client.completions.create(model="mine", prompt="a" * 65)
        assert refused.value.code == "context_length_exceeded"


@pytest.mark.integration
@pytest.mark.parametrize("failure", [lambda: 1 / 0, lambda: torch.full((1, 257), torch.nan)])
def test_a_failure_of_the_model_is_an_error_also_within_a_stream(url, completions, monkeypatch, failure):
    openai, compute = pytest.importorskip("openai"), completions.model.compute
    monkeypatch.setattr(
        completions.model, "compute", lambda *given: failure() if given[1][0].start else compute(*given)
    )
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        with pytest.raises(openai.InternalServerError):
            client.chat.completions.create(model="mine", messages=HELLO, temperature=0)
        with client.chat.completions.create(model="mine", messages=HELLO, temperature=0, stream=True) as parts:
            assert [next(parts).choices[0].delta.content for _ in range(2)] == ["", "o"]
            with pytest.raises(openai.APIError, match="the model"):
                next(parts)


@pytest.mark.parametrize(
    "content",
    [
        {"stop": [*(f"#{each}" for each in range(99)), " END"]},
        {"temperature": 1, "top_p": 0, "max_tokens": 7},
        {"temperature": 1, "top_p": 1e-60, "max_tokens": 7},
        {"temperature": 1e-40, "max_tokens": 7},
        {"temperature": 1e-300, "max_tokens": 7},
        {"max_tokens": 7, "best_of": 1, "logit_bias": {}, "logprobs": False, "top_k": -1, "other": None},
    ],
)
def test_extreme_and_neutral_values_are_accepted(url, content):
    reply = json.loads(post(url, "completions", prompt="a", **content)[1])
    assert (reply["choices"][0]["text"], reply.get("notes")) == ("one two", None)


def test_what_is_not_used_is_named_in_the_reply(url):
    messages = [HELLO[0] | {"name": "Ada"}]
    reply = json.loads(post(url, "chat/completions", messages=messages, user="a", max_completion_tokens=2)[1])
    assert [each.split("`")[1] for each in reply["notes"]] == ["user", "max_tokens", "name"]
    others = {"best_of": 2, "typical_p": 0.5, "stream_options": {"other": 1}}  # which programs for 0.3 may send
    reply = json.loads(post(url, "completions", prompt="a", max_tokens=2, **others)[1])
    assert [each.split("`")[1] for each in reply["notes"]] == ["best_of", "typical_p", "stream_options.other"]
    reply = json.loads(post(url, "completions", prompt="a" * 64, max_tokens=2)[1])
    assert "did not see the beginning of the prompt" in reply["notes"][0]


@pytest.mark.parametrize("stream", [False, True])
def test_nothing_is_computed_for_a_client_that_has_left(url, completions, monkeypatch, stream):
    steps, has_left = [], threading.Event()

    def compute(x, parts, *_):
        steps.append(len(parts))
        assert has_left.wait(60)
        return torch.eye(257)[[97] * len(parts)]

    monkeypatch.setattr(completions.model, "compute", compute)
    body = json.dumps({"model": "mine", "prompt": "a", "n": 128, "max_tokens": 1 << 16, "stream": stream}).encode()
    with socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2]))) as client:
        head = b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(body)
        client.sendall(head + body)
        until(lambda: steps)
    until(lambda: not completions.waiting())
    has_left.set()
    assert post(url, "completions", prompt="a", max_tokens=2)[0] == 200
    assert steps == [1, 1, 1]


def test_a_body_may_come_in_chunks_within_the_limit(url):
    def send(body):
        return ask(url, "POST", "/v1/completions", "Transfer-Encoding: chunked", body=body)[0]

    assert send(b'10;a=b\r\n{"model":"mine",\r\n1C\r\n"prompt":"a","max_tokens":1}\r\n0\r\nA: b\r\n\r\n') == 200
    assert send(b"1\r\n{\r\n1000000\r\n" + bytes(1 << 24)) == 413
    endless_trailer = b"0\r\n" + b"A: ".ljust((64 << 10) + 1, b"b")
    assert [send(each) for each in (b"-1\r\n", b"0x1\r\n", b"1\r\n{}\r\n", endless_trailer)] == [400] * 4


def test_a_key_is_required_and_only_allowed_pages_can_read_replies(completions, url):
    access, endpoint = Access("secret", ["https://Chat.example:443/"]), Endpoint(None, lambda: {"run": "a"}, dict)
    key, page = "Authorization: Bearer secret", "Origin: https://chat.example"
    with listening("127.0.0.1:0", endpoint, completions_api(completions), access=access) as own:
        for wrong in ([], [key + "s"], [key[:-1]], ["Authorization: Basic secret"], ["Authorization: Bearer é"]):
            status, headers, content = ask(own, "GET", "/v1/models", page, *wrong)
            assert (status, json.loads(content)["error"]["code"]) == (401, "invalid_api_key")
            assert headers["Access-Control-Allow-Origin"] == "https://chat.example"
            assert b"secre" not in content
        assert [ask(own, *each)[0] for each in (("GET", "/metrics"), ("POST", "/v1/completions"))] == [401, 401]
        assert ask(own, "GET", "/v1/models", page, key)[0] == 200
        assert [json.loads(ask(own, "GET", "/health", *each)[2]) for each in ([], [key])] == [
            {"status": "ok"},
            {"run": "a"},
        ]
        preflight = "Access-Control-Request-Method: POST", "Access-Control-Request-Headers: authorization"
        status, headers, _ = ask(own, "OPTIONS", "/v1/completions", page, *preflight)
        assert (status, headers["Access-Control-Allow-Headers"]) == (200, "authorization")
        assert "POST" in headers["Access-Control-Allow-Methods"]
        for server, method in ((own, "OPTIONS"), (own, "GET"), (url, "OPTIONS")):
            status, headers, content = ask(server, method, "/v1/models", "Origin: https://other.example", key)
            assert (status, headers.get("Access-Control-Allow-Origin")) == (403, None)
            assert b"--allow-origin https://other.example" in content
    assert ask(url, "OPTIONS", "/v1/completions")[1]["Allow"] == "POST, OPTIONS"


def test_each_choice_of_a_seeded_request_has_a_repeatable_seed_of_its_own():
    first, second = ([Request(model="mine", seed=7).make_sampling(n, 16).seed for n in range(3)] for _ in range(2))
    assert first == second
    assert len(set(first)) == 3
