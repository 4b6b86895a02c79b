"""Prints the names that users rely on, as JSON: `PYTHONPATH=TREE python -P print_names.py`.

It must work with the code of the last release too.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import yaml

import app
import peerd_gossip
from app.cli import main

TREE = Path(app.__file__).parents[1]
METHODS = {"get", "head", "post", "put", "delete", "patch"}


def commands_and_options(command: click.Command, name: str) -> Iterator[str]:
    yield name
    context = click.Context(command)
    for option in command.get_params(context):
        if isinstance(option, click.Option):
            yield from (f"{name} {spelling}" for spelling in (*option.opts, *option.secondary_opts))
    if isinstance(command, click.Group):
        for word in command.list_commands(context):
            yield from commands_and_options(command.get_command(context, word), f"{name} {word}")


def routes_and_parameters(api: dict[str, Any]) -> Iterator[str]:
    for path, item in api["paths"].items():
        for method in item.keys() & METHODS:
            yield f"{method} {path}"
            for written in (*item.get("parameters", ()), *item[method].get("parameters", ())):
                parameter = resolved(api, written)
                if parameter["in"] != "path":
                    yield f"{method} {path}, {parameter['in']} {parameter['name']}"


def resolved(api: dict[str, Any], part: dict[str, Any]) -> dict[str, Any]:
    while (reference := part.get("$ref")) is not None:
        part = api
        for key in reference.removeprefix("#/").split("/"):
            part = part[key]
    return part


def keys(values: dict[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in values.items():
        yield f"{prefix}{key}"
        if isinstance(value, dict):
            yield from keys(value, f"{prefix}{key}.")


def document(name: str) -> dict[str, Any]:
    return yaml.safe_load((TREE / name).read_text())


if __name__ == "__main__":
    names = {
        "commands and options": list(commands_and_options(main, "peerd")),
        "routes and parameters": list(routes_and_parameters(document("openapi/peerd.yaml"))),
        "Helm values": list(keys(document("deploy/helm/values.yaml"))),
        "peerd_gossip": peerd_gossip.__all__,
    }
    print(json.dumps({"tree": str(TREE), "names": names}))
