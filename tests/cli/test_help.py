"""Help, usage errors and completion of the command line."""

import re
from collections.abc import Iterator

import click
import pytest

from app.cli import main
from app.cli.options import ExampleCommand
from app.settings import Settings
from tests.cli.conftest import Peerd


def commands(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))
        else:
            yield (*path, name), command


COMMANDS = dict(commands(main))


@pytest.mark.parametrize("path", COMMANDS, ids=" ".join)
def test_help_of_each_command_has_an_example(path: tuple[str, ...], peerd: Peerd) -> None:
    result = peerd(*path, "--help")
    assert result.exit_code == 0
    examples = result.stdout.partition("Examples:")[2]
    assert f"peerd {' '.join(path)}" in examples


@pytest.mark.parametrize("path", COMMANDS, ids=" ".join)
def test_options_in_examples_exist(path: tuple[str, ...]) -> None:
    command = COMMANDS[path]
    assert isinstance(command, ExampleCommand)
    known = {word for option in command.params for word in (*option.opts, *option.secondary_opts)}
    for line in command.examples:
        used = set(re.findall(r"(?<=\s)--[a-z-]+", line.partition("|")[0]))
        assert used <= known, line


@pytest.mark.parametrize(
    "words", [("pull",), ("pull", "--frobnicate", "x"), ("frobnicate",), ("certs", "issue", "--out", "x")]
)
def test_unknown_argument_exits_with_2(words: tuple[str, ...], peerd: Peerd) -> None:
    assert "Error: " in peerd(*words).error(2)


def test_unknown_command_lists_the_known_ones(peerd: Peerd) -> None:
    assert "pull" in peerd("pul").stderr


def test_serve_help_lists_all_options_with_defaults(peerd: Peerd) -> None:
    output = peerd("serve", "--help").stdout
    for name in Settings.model_fields:
        assert re.search(rf"(?<![\w-])--{name.replace('_', '-')}(?![\w-])", output), name
    assert output.count("[default:") == len(Settings.model_fields)


def test_serve_with_an_invalid_value_exits_with_2(peerd: Peerd) -> None:
    assert "--cache-size: '10 parrots' (on the command line)" in peerd("serve", "--cache-size", "10 parrots").error(2)


def test_version_is_printed(peerd: Peerd) -> None:
    assert re.fullmatch(r"peerd \d+\.\d+\.\d+\S*\n", peerd("--version").stdout)


def test_shell_completion_lists_matching_commands(monkeypatch: pytest.MonkeyPatch, peerd: Peerd) -> None:
    monkeypatch.setenv("_PEERD_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "peerd pu")
    monkeypatch.setenv("COMP_CWORD", "1")
    assert set(peerd().stdout.split()) == {"plain,pull", "plain,pulls", "plain,purge"}
