"""The patterns with which the manual's examples select a model's files leave out nothing that a pod loads."""

import re

import pytest

from app.content.reference import FileSelection
from tests.docs.markdown import Page, pages
from tests.support import yaml_texts

LOADED = (
    "config.json",
    "model-00001-of-00002.safetensors",
    "chat_template.jinja",
    "additional_chat_templates/tool_use.jinja",
    "tokenizer.model",
    "merges.txt",
    "modeling_custom.py",
)
"""Files that transformers reads, if a model has them."""


def selections_of_commands() -> list[FileSelection]:
    """The selections of the examples in all pages. One page has the commands' help."""
    lines = (line for page in pages() for line in re.findall(r"peerd .*hf://.* --(?:in|ex)clude .*", page.text))
    return [
        FileSelection(*(tuple(re.findall(rf"--{name} '?([^' ]+)", line)) for name in ("include", "exclude")))
        for line in lines
    ]


def selections_of_the_keep_list() -> list[FileSelection]:
    entries = yaml_texts.parse(Page.named("docs/keeping.md").blocks("yaml")[0])["peerd"]["keep"]
    models = (entry for entry in entries if isinstance(entry, dict) and "model" in entry)
    return [FileSelection(tuple(one.get("include", ())), tuple(one.get("exclude", ()))) for one in models]


@pytest.mark.parametrize("path", LOADED)
def test_examples_select_each_file_that_transformers_loads(path: str) -> None:
    for selections in (selections_of_commands(), selections_of_the_keep_list()):
        assert selections
        assert [one for one in selections if not one.has(path)] == []
