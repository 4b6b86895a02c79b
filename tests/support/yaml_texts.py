"""Parses YAML with libyaml, which is ten times as fast as `yaml.safe_load`."""

from typing import Any

import yaml


def parse(text: str) -> Any:
    """The only document of a text."""
    return yaml.load(text, yaml.CSafeLoader)


def parse_all(text: str) -> list[Any]:
    """The documents of a text, without the empty ones."""
    return [document for document in yaml.load_all(text, yaml.CSafeLoader) if document]
