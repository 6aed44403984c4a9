"""Parses a request's prompts, and builds its reply's choices in OpenAI's formats for completions and for chats."""

from __future__ import annotations

import json
import secrets
import string
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from quorate.core.errors import DataError
from quorate.serving.generation.batches import TokenStream
from quorate.serving.language.request import ChatRequest, TextRequest, invalid
from quorate.tasks.language.formats import Chat
from quorate.tasks.language.generation import Decoder, Written, generate_text
from quorate.tasks.language.messages import parse_messages
from quorate.tasks.language.model import LanguageModel
from quorate.tasks.language.sampling import Sampling, Score
from quorate.tasks.language.tool_calls import ToolCallParser

MOST_CHOICES = 4096
_TEXT, _ANSWER = 16, 1024  # new tokens, at most, if a request does not say how many
_LOWEST = -9999.0  # the log-probability of an impossible token, as JSON has no infinity
_CALL_ID = 9  # letters and digits, as Mistral's templates require

Json = dict[str, Any]


class Prompt(NamedTuple):
    """The tokens of a prompt, and its text if it was given as one."""

    tokens: list[int]
    text: str | None = None


def _require_fit(model: LanguageModel, prompt: Prompt, field: str) -> Prompt:
    """Return the prompt if it fits the model's context length; otherwise raise a `context_length_exceeded` error."""
    if len(prompt.tokens) > model.context:
        problem = f"This model's maximum context length is {model.context} tokens"  # programs look for these words
        raise invalid(
            f"{problem}, but `{field}` has {len(prompt.tokens)}: shorten it", field, "context_length_exceeded"
        )
    return prompt


def _name_token(content: bytes) -> str:
    """Return a token's text; if it is only part of a character, its bytes in OpenAI's `bytes:` notation."""
    try:
        return content.decode()
    except UnicodeDecodeError:
        return "bytes:" + "".join(f"\\x{each:02x}" for each in content)


def _merge_pieces(pieces: Iterable[Written], is_whole: bool) -> Iterator[Written]:
    """Yield the pieces that contain text or finish it; if `is_whole`, a single piece with the whole text."""
    text = list[str]()
    for piece in pieces:
        text.append(piece.text)
        if piece.finish or (piece.text and not is_whole):
            yield piece._replace(text="".join(text))
            text.clear()


class TextChoices:
    """The choices of a request to /v1/completions.

    Attributes:
        notes: Sentences that tell the client which parts of the request are not honoured.

    Raises:
        Refused: if the request is not valid.
    """

    prefix, kind, kind_of_part = "cmpl", "text_completion", "text_completion"

    def __init__(self, model: LanguageModel, request: TextRequest, notes: list[str]) -> None:
        """Tokenize a completion request's prompts, and check their number and that each fits the model."""
        self._model, self.request, self.notes, given = model, request, notes, request.prompt
        several = given if isinstance(given, list) and given and isinstance(given[0], str | list) else [given]
        if (count := len(several) * request.n) > MOST_CHOICES:
            raise invalid(f"the request asks for {count} texts, more than {MOST_CHOICES}: send fewer prompts", "prompt")
        self.prompts = [_require_fit(model, self._read_prompt(each), "prompt") for each in several]

    def _read_prompt(self, given: Any) -> Prompt:
        """Build a `Prompt` from a text or a list of valid token ids; refuse any other value."""
        tokens = self._model.tokens
        if isinstance(given, str):
            return Prompt(tokens.encode(given), given)
        if isinstance(given, list) and all(type(each) is int and 0 <= each < tokens.size for each in given):
            return Prompt(given)
        raise invalid(f"`prompt` must be a text, tokens from 0 to {tokens.size - 1}, or a list of either", "prompt")

    def make_sampling(self, number: int) -> Sampling:
        """Return the sampling settings for choice `number` of each prompt."""
        logprobs = self.request.logprobs
        sampling = self.request.make_sampling(number, _TEXT)
        return replace(sampling, logprobs=logprobs, scores_prompt=self.request.echo and logprobs is not None)

    def write(self, prompt: Prompt, sampling: Sampling, stream: TokenStream) -> Iterator[Json]:
        """Yield a generated choice as JSON without its index: whole, or in parts if streaming is requested."""
        tokens = self._model.tokens
        given = tokens.spell(prompt.tokens) if prompt.text is None else prompt.text
        decoder, offset, done = Decoder(tokens.decode, prompt.tokens), len(given), 0
        echoes = self.request.echo
        for piece in _merge_pieces(
            generate_text(self._model, prompt.tokens, sampling, stream), not self.request.stream
        ):
            logprobs: Json | None = None
            if sampling.logprobs is not None:
                logprobs = {"tokens": [], "token_logprobs": [], "top_logprobs": [], "text_offset": []}
                if echoes:
                    self._add_prompt(logprobs, prompt.tokens, given, stream.text.prompt_scores)
                for score in stream.text.scores[done : piece.tokens]:  # with the end token, which lm-eval cuts off
                    self._add_token(logprobs, score.token, score, offset)
                    offset += len(decoder.add(score.token))
            yield {"text": (given if echoes else "") + piece.text, "logprobs": logprobs, "finish_reason": piece.finish}
            done, echoes = piece.tokens, False

    def _add_prompt(self, logprobs: Json, prompt: Sequence[int], text: str, scores: Sequence[Score]) -> None:
        """Append the prompt's tokens, with their log-probabilities and text offsets, to `logprobs`."""
        spell = self._model.tokens.spell
        decoder = Decoder(spell, ())
        offset = -max(0, spell(prompt).rfind(text))  # the tokenizer may have added a token before the text
        for token, score in zip(prompt, [None, *scores], strict=False):
            self._add_token(logprobs, token, score, min(max(0, offset), len(text)))
            offset += len(decoder.add(token))

    def _add_token(self, logprobs: Json, token: int, score: Score | None, offset: int) -> None:
        """Append one token, with its log-probability, top alternatives and text offset, to `logprobs`."""
        token_bytes, top = self._model.tokens.token_bytes, dict[str, float]()
        for each, logprob in () if score is None else (*score.top, (token, score.logprob)):
            top.setdefault(_name_token(token_bytes(each)), max(logprob, _LOWEST))
        logprobs["tokens"].append(_name_token(token_bytes(token)))
        logprobs["token_logprobs"].append(None if score is None else max(score.logprob, _LOWEST))
        logprobs["top_logprobs"].append(top or None)
        logprobs["text_offset"].append(offset)


class ChatChoices:
    """The choices of a request to /v1/chat/completions; see `TextChoices`."""

    prefix, kind, kind_of_part = "chatcmpl", "chat.completion", "chat.completion.chunk"

    def __init__(self, model: LanguageModel, request: ChatRequest, notes: list[str]) -> None:
        """Validate a chat request, render it into a prompt, and note message fields that the template omits."""
        request.check()
        self._model, self.request, self.notes = model, request, notes
        self._tools = request.tools if request.tool_choice == "auto" else []
        self._parser: ToolCallParser | None = None
        try:
            self._parser = model.tokens.tool_call_parser if self._tools else None
        except DataError as error:
            problem = f"`tools` is not supported: {error.problem}; leave it out, or {error.hint}"
            raise invalid(problem, "tools", "unsupported_parameter") from error
        try:
            messages = parse_messages(request.messages, "the request")
            prompt = Prompt(model.tokens.encode_question(Chat(messages, self._tools)))
        except DataError as error:
            raise invalid("; ".join(filter(None, [error.problem, error.hint])), "messages") from error
        except Exception as error:  # templates refuse chats in their own ways
            raise invalid(f"the model's template can't render this chat: {str(error)[:200]}", "messages") from error
        self.prompts = [_require_fit(model, prompt, "messages")]
        self._spelled = model.tokens.spell(prompt.tokens)
        extra = [each for message in messages for each in message.extra.items() if each[1]]
        unseen = {name for name, value in extra if not name.startswith("tool_call") and str(value) not in self._spelled}
        notes += [f"the model's template leaves out `{name[:100]}` of a message" for name in sorted(unseen)]

    def make_sampling(self, number: int) -> Sampling:
        """Return the sampling settings for choice `number`."""
        sampling = self.request.make_sampling(number, _ANSWER)
        stop = [*sampling.stop, *([self._parser.end] if self._parser and self._parser.end else [])]
        return replace(sampling, stop=stop, logprobs=self.request.top_logprobs if self.request.logprobs else None)

    def write(self, prompt: Prompt, sampling: Sampling, stream: TokenStream) -> Iterator[Json]:
        """Yield a generated choice as JSON without its index: whole, or in parts if streaming is requested."""
        is_stream, done = self.request.stream, 0
        if is_stream:
            yield {"delta": {"role": "assistant", "content": ""}, "logprobs": None, "finish_reason": None}
        # Only a complete answer shows whether it is a valid call, or text.
        for piece in _merge_pieces(
            generate_text(self._model, prompt.tokens, sampling, stream), not is_stream or bool(self._tools)
        ):
            message: Json = {"content": piece.text} | self._parse_tool_calls(stream.read, sampling.stop)
            scores = [
                each for each in stream.text.scores[done : piece.tokens] if each.token not in self._model.tokens.ends
            ]
            done = piece.tokens
            yield {
                **({"delta": message} if is_stream else {"message": {"role": "assistant", **message}}),
                "logprobs": {"content": list(map(self._score_to_json, scores)), "refusal": None}
                if self.request.logprobs
                else None,
                "finish_reason": "tool_calls" if "tool_calls" in message and piece.finish == "stop" else piece.finish,
            }

    def _parse_tool_calls(self, written: Sequence[int], stops: Sequence[str]) -> Json:
        """Parse a complete answer into `content` and `tool_calls`; return {} if it has no tool calls."""
        if self._parser is None:
            return {}
        answer = self._model.tokens.spell([each for each in written if each not in self._model.tokens.ends])
        answer = answer[: min((answer.index(each) for each in stops if each in answer), default=None)]
        text, calls = self._parser.parse(self._spelled, answer, self._tools)
        if len(calls) > 1 and not self.request.parallel_tool_calls:
            self.notes.append("calls after the first one are left out, since `parallel_tool_calls` is false")
            calls = calls[:1]
        listed = [
            {
                **({"index": index} if self.request.stream else {}),
                "id": "".join(secrets.choice(string.ascii_letters + string.digits) for _ in range(_CALL_ID)),
                "type": "function",
                "function": {"name": each.name, "arguments": json.dumps(each.arguments, ensure_ascii=False)},
            }
            for index, each in enumerate(calls)
        ]
        return {"content": text or None, "tool_calls": listed} if listed else {}

    def _score_to_json(self, score: Score) -> Json:
        """Return a token's log-probability and top alternatives in the format of OpenAI's chat API."""

        def describe(token: int, logprob: float) -> Json:
            """Return a token's text, log-probability and bytes in the format of OpenAI's chat API."""
            content = self._model.tokens.token_bytes(token)
            return {"token": _name_token(content), "logprob": max(logprob, _LOWEST), "bytes": list(content)}

        return describe(score.token, score.logprob) | {"top_logprobs": [describe(*each) for each in score.top]}
