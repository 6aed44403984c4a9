"""The command `quorate generate`: texts and answers of a language model."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.devices import Device, Threads, set_up_device
from quorate.cli.options import Accept, RunFolder, err_console
from quorate.cli.precision import Precision, PrecisionOption
from quorate.cli.predict import Whose
from quorate.core.errors import RecipeError
from quorate.core.files import to_json
from quorate.core.terminal import escape_controls


@Command("Use the model", 2, "generate text or chat answers with a language model")
def generate(
    run: RunFolder,
    prompts: Annotated[
        list[str] | None,
        typer.Argument(metavar="[TEXT]...", help="Texts to continue. Default: standard input.", show_default=False),
    ] = None,
    chat: Annotated[bool, typer.Option("--chat", help="Treat each text as a chat message, and answer it.")] = False,
    max_tokens: Annotated[int, typer.Option(min=1, help="Maximum number of new tokens per text.")] = 128,
    temperature: Annotated[
        float,
        typer.Option(min=0, help="Sampling temperature: 0 picks the most likely token; higher values are more random."),
    ] = 0.8,
    top_p: Annotated[
        float,
        typer.Option(
            min=0,
            max=1,
            help="Nucleus sampling: sample from the most likely tokens whose probabilities sum to this value.",
        ),
    ] = 1.0,
    seed: Annotated[int, typer.Option(help="Random seed; the same seed gives the same text.")] = 0,
    stop: Annotated[list[str] | None, typer.Option(help="Stop generating before this text; can be repeated.")] = None,
    client: Whose = None,
    server: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Generate on the `quorate serve` server at this address, which may use several machines.",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object instead of the texts.")] = False,
    api_key_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="File with the API key for --server. Default: the variable QUORATE_API_KEY, or no key.",
            show_default=False,
        ),
    ] = None,
    device: Device = None,
    threads: Threads = None,
    precision: PrecisionOption = Precision.FLOAT32,
    accept: Accept = None,
) -> None:
    """Generate text with a run's language model: each prompt and its continuation, or with --chat only the answers."""
    from quorate.serving.endpoint.access import read_key
    from quorate.serving.language import model as language_model
    from quorate.serving.language.client import stream_from_server
    from quorate.tasks.language.documents import Message
    from quorate.tasks.language.generation import Sampling, generate_text

    if server is not None and client is not None:
        raise RecipeError("a server serves one model, not the clients' personal models", "leave out --client")
    if server is not None and (device is not None or threads is not None or precision != Precision.FLOAT32):
        raise RecipeError(
            "with --server, this machine computes nothing", "give --device, --threads and --precision to quorate serve"
        )
    if server is None and api_key_file is not None:
        raise RecipeError("--api-key-file is for --server", "leave it out")
    model, api_key = None, None
    if server is None:
        chosen = set_up_device(device, threads)
        model = language_model.load(run, client).set_precision(precision.value).to(chosen)
    else:
        api_key = read_key(api_key_file)
    for note in () if model is None else model.generation_notes:
        err_console.print(note, markup=False)
    sampling = Sampling(max_tokens, temperature, top_p, seed, [each for each in stop or () if each])
    texts, count, began = list[dict[str, object]](), 0, time.perf_counter()
    for prompt in prompts or [sys.stdin.read()]:
        if model is None:
            assert server is not None
            pieces = stream_from_server(server, run.resolve().name, prompt, chat, sampling, api_key)
        else:
            tokens = model.tokens.question([Message("user", prompt)]) if chat else model.tokens.encode(prompt)
            if len(tokens) >= model.context:
                limit = f"its context is {model.context:,} tokens, including the generated ones"
                err_console.print(f"the model sees only the last of the {len(tokens):,} tokens: {limit}", markup=False)
            pieces = generate_text(model, tokens, sampling)
        if not as_json and not chat:
            print(prompt, end="", flush=True)
        text, finish = "", None
        for piece in pieces:
            text, finish, last = text + piece.text, piece.finish, piece.tokens
            if not as_json:
                print(escape_controls(piece.text) if sys.stdout.isatty() else piece.text, end="", flush=True)
        count += last
        texts.append({"prompt": prompt, "text": text, "tokens": last, "finish": finish})
        if not as_json:
            print()
    seconds = time.perf_counter() - began
    err_console.print(f"{count} tokens, {count / seconds:.1f} tokens/s", markup=False)
    if as_json:
        print(to_json({"texts": texts, "seconds": seconds}))
