"""Every command's help has examples that can be typed, and long lists of options have groups."""

import shlex

import pytest
import typer
from typer.testing import CliRunner

from quorate.cli.commands import application
from quorate.cli.help import EXAMPLES, list_examples


def walk(command, path=()):
    if not hasattr(command, "commands"):
        yield " ".join(path), command
        return
    for name, each in command.commands.items():
        if not each.hidden:
            yield from walk(each, (*path, name))


def show_help(name):
    result = CliRunner().invoke(application(name.split()[0]), [*name.split(), "--help"], env={"COLUMNS": "200"})
    assert result.exit_code == 0
    return result.output


@pytest.mark.integration
def test_every_command_has_examples_that_its_parser_accepts():
    commands = dict(walk(typer.main.get_command(application())))
    assert commands.keys() == EXAMPLES.keys()
    for name, command in commands.items():
        for words in EXAMPLES[name]:
            command.make_context(name, shlex.split(words)).close()


@pytest.mark.integration
@pytest.mark.parametrize("name", ["run", "federation join", "proof verify"])
def test_help_shows_examples_and_no_value_for_a_switch(name):
    text = show_help(name)
    assert all(f"  {line}\n" in text for line in list_examples(name))
    assert "<bool>" not in text


def test_host_and_hosts_are_in_different_groups():
    panels = show_help("run").split("╭─ ")
    assert next(each for each in panels if "│ --hosts " in each).startswith("Machines")
    assert next(each for each in panels if "│ --host " in each).startswith("Workers that join and leave")


def test_help_names_the_commands_with_a_similar_name():
    assert "`quorate federation serve` trains" in show_help("serve")
