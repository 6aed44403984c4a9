"""The API that programs for language models speak, over HTTP, with a model that says what it is told."""

from __future__ import annotations

import json
import threading
import time
import urllib.error
import urllib.request

import pytest

from quorate.serving.endpoint.http_endpoint import Endpoint, listening
from quorate.serving.language.completions import Completions, _Request
from quorate.serving.language.endpoint import handler
from tests.tasks.language.test_generation import Says


@pytest.fixture
def completions():
    return Completions(Says("one two END three"), "mine", 8)


@pytest.fixture
def url(completions):
    with listening("127.0.0.1:0", Endpoint(None, dict, dict), handler(completions)) as found:
        yield found


def post(url, path, **content):
    body = json.dumps({"model": "mine", "temperature": 0, "max_tokens": 50} | content).encode()
    try:
        with urllib.request.urlopen(f"{url}/v1/{path}", body, timeout=60) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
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
        ("completions", {"prompt": "a", "logprobs": 3}, 400, "logprobs"),
        ("completions", {"prompt": "a", "stream": True, "n": 0}, 400, "n"),
        ("chat/completions", {"messages": [{"role": "user"}]}, 400, "messages"),
        ("chat/completions", {"messages": []}, 400, "messages"),
        ("embeddings", {}, 404, None),
    ],
)
def test_an_error_has_the_form_that_programs_read(url, path, content, status, param):
    found, text = post(url, path, **content)
    error = json.loads(text)["error"]
    assert (found, error["param"], error["type"]) == (status, param, "invalid_request_error")
    assert error["message"]


def test_several_requests_are_answered_at_once_and_too_many_are_refused(url, completions):
    all_there, found, compute = threading.Event(), [], completions.model.compute

    def waits(*given):
        assert all_there.wait(60)
        return compute(*given)

    completions.model.compute = waits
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


def test_each_choice_of_a_seeded_request_has_a_repeatable_seed_of_its_own():
    first, second = ([_Request(model="mine", seed=7).sampling(n, 16).seed for n in range(3)] for _ in range(2))
    assert first == second
    assert len(set(first)) == 3
