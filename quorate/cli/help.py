"""The layout of `--help`: groups of options, examples, and commands with similar names."""

from __future__ import annotations

from typing import Any

import typer
from typer.core import TyperOption

from quorate.cli.outputs import GuardedCommand

_MAX_UNGROUPED = 6
_OTHERS = "Options"
_COMMON_GROUPS = {
    "Machines": "simulate workers hosts cluster engine all-machines processes device threads precision",
    "Network": "host port address control proxy give-up page metrics http listen allow-host allow-origin api-key-file",
    "Output": "out table json details track",
}
"""The options of each group, without dashes."""
_OWN_GROUPS = {
    "run": {"Workers that join and leave": "elastic minimum respawn host"},
    "check": {"Check your machines": "gpus machines size seconds out"},
    "data": {"Tables": "write sheet encoding", "Texts": "model length format column prompt separator show"},
    "predict": {"Private prediction": "private protocol cluster"},
    "generate": {"Sampling": "max-tokens temperature top-p seed stop", "Network": "server"},
    "serve": {"Machines": "as identity invitation cut codec timeout fastest", "Batches": "batch wait queue"},
    "volunteer join": {"Limits": "threads disk connections"},
    "proof verify": {"What to replay": "detect forged all", "Answers to a challenge": "claim challenge key"},
}
"""The groups of single commands, which take precedence."""

EXAMPLES = {
    "run": ["first_run", "first_run --simulate 16 --cluster mixed", "recipe.toml --workers 4 --data . --out trained"],
    "list": ["", "local_sgd"],
    "resume": ["trained", "trained --workers 2"],
    "diagnose": ["trained --yes"],
    "report": ["trained --details", "first second --figure curves.pdf"],
    "join": ["10.0.0.1:37343 --batch 64"],
    "check": ["recipe.toml --data .", "compressed/top_k --details", "--gpus", "--machines"],
    "compare": ["first_run local_sgd --target accuracy=0.95", "first_run local_sgd --seeds 5"],
    "sweep": ["local_sgd optimizer.lr=0.05,0.2 period.tau=4,16 --table sweep.csv"],
    "advise": ["first_run --cluster mixed"],
    "rehearse": ["train.py --machines 8 --link 100Mbit/s --round-trip 20ms"],
    "measure": ["first_run --workers 2 --out ours.toml"],
    "data": ["table.csv", "chats.jsonl --model gpt"],
    "schema": ["--out recipe.schema.json"],
    "predict": ["trained table.csv --out predictions.csv", "trained --private"],
    "generate": ['trained "Beautiful is" --max-tokens 40'],
    "serve": ["trained --http 127.0.0.1:8001"],
    "export": ["trained --format onnx --standalone"],
    "place": ["trained --cluster tiers.toml"],
    "audit": ["federated/fed_avg --compare"],
    "ledger": ["north.json", "north.json --limit 3"],
    "attack": ["robust --attack sign_flip --defence median"],
    "federation init": ["net --host train.example.org"],
    "federation request": ["west"],
    "federation invite": ["net north --out north.json", "net west --request west.csr"],
    "federation show": ["north.json"],
    "federation renew": ["net"],
    "federation revoke": ["net north"],
    "federation list": ["net"],
    "federation serve": ["recipe.toml --identity net --out trained", "queue --identity net"],
    "federation join": ["north.json recipe.toml --data north"],
    "federation status": ["trained --watch"],
    "federation stop": ["trained"],
    "federation rewind": ["trained --step 400"],
    "federation submit": ["queue tumours.toml"],
    "federation queue": ["queue --wait"],
    "federation start": ["queue tumours"],
    "federation cancel": ["queue tumours"],
    "federation repeat": ["queue tumours"],
    "federation attend": ["north.json --data north --rules rules.toml"],
    "federation approve": ["north-home tumours"],
    "federation log": ["north-home --problems"],
    "federation report": ["north-home --training tumours"],
    "federation key": ["north.json"],
    "federation auditor": ["lab.json recipe.toml --clients clients.toml"],
    "federation relay": ["net"],
    "federation predict": ["patient.json --inputs rows.csv", "owner.json --model trained"],
    "volunteer serve": ["recipe.toml --host train.example.org"],
    "volunteer join": ["train.example.org:9094/aa0392480c5cb4fdf6df01d5b57d01a4"],
    "flower init": ["my_app recipe.toml"],
    "proof key": ["worker.key"],
    "proof nonce": [""],
    "proof record": ["recipe.toml --key worker.key --nonce $nonce --out trained"],
    "proof sign": ["trained --key worker.key"],
    "proof show": ["trained/proof"],
    "proof challenge": ["trained/proof/claim.json --sealed"],
    "proof open": ["trained/proof challenge.json recipe.toml"],
    "proof verify": ["trained/proof recipe.toml --nonce $nonce --worker $worker"],
    "proof calibrate": ["recipe.toml --every 4"],
    "proof dispute": ["first/proof second/proof recipe.toml"],
    "proof audit-server": ["trained"],
}
"""The arguments and options of each command's examples."""

_SIMILAR = (
    {
        "serve": "answers requests with a trained model",
        "federation serve": "trains with invited clients",
        "volunteer serve": "trains with anybody's machine",
    },
    {
        "join": "adds a worker to an elastic run",
        "federation join": "trains on your own data in a federation",
        "volunteer join": "lends your machine to a public run",
    },
    {
        "audit": "measures what a run leaks about its data",
        "attack": "measures what poisoning does to a run",
        "federation auditor": "recomputes the clients' masked updates",
        "proof audit-server": "checks a server's aggregation",
    },
)


def list_examples(name: str) -> list[str]:
    """Return the example lines of a command, such as "federation join"."""
    return [f"quorate {name} {words}".rstrip() for words in EXAMPLES.get(name, ())]


def use_help_layout(app: typer.Typer) -> None:
    """Give this module's layout to the help of all commands below an application."""
    for command in app.registered_commands:
        command.cls = _CommandWithExamples
    for group in app.registered_groups:
        if group.typer_instance is not None:
            use_help_layout(group.typer_instance)


class _CommandWithExamples(GuardedCommand):
    def format_help(self, ctx: Any, formatter: Any) -> None:
        name = ctx.command_path.removeprefix(ctx.find_root().command_path).strip()
        options = [each for each in self.get_params(ctx) if isinstance(each, TyperOption)]
        for option in options:
            if option.is_flag:
                option.metavar = ""  # typer shows `<bool>`, as if the switch took a value
            if len(options) > _MAX_UNGROUPED + 1:  # one is --help
                option.rich_help_panel = _find_group(name, option.opts[0].removeprefix("--"))
        super().format_help(ctx, formatter)
        for title, lines in (("Examples", list_examples(name)), ("Similar names", _list_similar(name))):
            if lines:
                formatter.write("\n  ".join([f"{title}:", *lines]) + "\n\n")


def _find_group(command: str, option: str) -> str:
    for title, options in (*_OWN_GROUPS.get(command, {}).items(), *_COMMON_GROUPS.items()):
        if option in options.split():
            return title
    return _OTHERS


def _list_similar(command: str) -> list[str]:
    for family in _SIMILAR:
        if command in family:
            return [f"`quorate {name}` {job}" for name, job in family.items() if name != command]
    return []
