"""A client that streams generated text from a server with OpenAI's API, such as `quorate serve`."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from quorate.core.errors import RunError
from quorate.serving.endpoint.access import KEY_VARIABLE
from quorate.serving.language.completions import CHATS, TEXTS
from quorate.tasks.language.generation import Sampling, Written

_SECONDS = 300.0  # without a further part, at most
_OPTIONAL = ("top_k", "min_p", "repetition_penalty", "frequency_penalty", "presence_penalty")


def stream_from_server(
    server: str, model: str, prompt: str, chat: bool, sampling: Sampling, api_key: str | None = None
) -> Iterator[Written]:
    """Yield a server's continuation of a prompt, or its chat answer, piece by piece; see `generate_text`.

    Args:
        server: the server's URL.
        model: the model's name on the server.
        api_key: The key that the server requires; None if it requires none.

    Raises:
        RunError: if the server can't be reached, or refuses the request.
    """
    messages = [{"role": "user", "content": prompt}]
    asked: dict[str, Any] = {"messages": messages} if chat else {"prompt": prompt}
    asked |= {"model": model, "stream": True, "stream_options": {"include_usage": True}}
    asked |= {"max_tokens": sampling.max_tokens, "temperature": sampling.temperature, "top_p": sampling.top_p}
    asked |= {"seed": sampling.seed, "stop": list(sampling.stop)}
    asked |= {name: getattr(sampling, name) for name in _OPTIONAL if getattr(sampling, name)}
    url = server.rstrip("/").removesuffix("/v1") + (CHATS if chat else TEXTS)
    request = urllib.request.Request(url, json.dumps(asked).encode(), {"Content-Type": "application/json"})
    if api_key is not None:
        request.add_unredirected_header("Authorization", f"Bearer {api_key}")
    finish, tokens = None, 0
    try:
        with urllib.request.urlopen(request, timeout=_SECONDS) as reply:
            for line in reply:
                if not line.startswith(b"data: {"):
                    continue
                part = json.loads(line[6:])
                if "error" in part:
                    raise RunError(f"the server at {server} has failed: {part['error']['message']}")
                for choice in part["choices"]:
                    finish = choice["finish_reason"]
                    yield Written(choice["delta"].get("content", "") if chat else choice["text"], tokens, None)
                tokens = part.get("usage", {}).get("completion_tokens", tokens)
    except urllib.error.HTTPError as error:
        problem = error.reason
        with error, suppress(ValueError, LookupError, TypeError):  # a proxy answers in its own format
            problem = json.loads(error.read())["error"]["message"]
        hint = f"set {KEY_VARIABLE}, or give --api-key-file" if error.code == 401 else None
        raise RunError(f"the server at {server} refuses the request: {problem}", hint) from error
    except (OSError, ValueError, KeyError) as error:
        raise RunError(f"no answer from {server}: {error}", "quorate serve RUN shows its address") from error
    if finish is None:
        raise RunError(f"the server at {server} has closed the connection before the text was finished")
    yield Written("", tokens, finish)
