"""Support for models in `peerd pull` and `peerd preheat`: file selection, the user's token, and the download."""

import logging
import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from string import Template
from typing import Any, Final

import click

from app.api_client.byte_counter import ByteCounter
from app.api_client.fetch import DownloadTarget, Fetched, fetch
from app.api_client.node import NodeClient, NodeRefused
from app.api_client.pull import Pulled, in_parallel
from app.api_client.sinks import MemorySink
from app.content.json_text import parsed
from app.content.reference import FileSelection, ModelReference, Reference
from app.errors import BadRequest, SourceLied, Unobtainable
from app.hub.listing import FileListing, ListedFile

log = logging.getLogger(__name__)

_TOKEN = re.compile(r"[\x21-\x7e]+")
_LIST_BYTES_MAX: Final = 64 << 20
_SILENCE_SECONDS: Final = 3600.0
"""For how many seconds the node may send nothing before a model's download times out.

The timeout is so long because some hub mirrors download a whole file before they respond. The node waits equally long
for those mirrors.
"""

_NEXT: Final = re.compile(r'<[a-z]+://[^/>]+(/[^>]+)>; rel="next"')


def selection_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--include` and `--exclude` to a command."""
    include = click.option(
        "--include", metavar="GLOB", multiple=True, help="Of models, only files that match. May be repeated."
    )
    exclude = click.option(
        "--exclude", metavar="GLOB", multiple=True, help="Of models, no files that match. May be repeated."
    )
    return include(exclude(function))


def model_arguments(
    references: Iterable[Reference], include: tuple[str, ...], exclude: tuple[str, ...]
) -> tuple[FileSelection, str | None]:
    """Return the file selection, and the user's `Authorization` header for hubs.

    The header is None if no reference is a model, or if the user has no token. Raises UsageError if there are patterns,
    but no reference is a model.
    """
    has_model = any(isinstance(reference, ModelReference) for reference in references)
    if (include or exclude) and not has_model:
        raise click.UsageError("--include and --exclude select files of models, such as hf://owner/name.")
    return FileSelection(include, exclude), hub_authorization(os.environ) if has_model else None


def hub_authorization(environment: Mapping[str, str]) -> str | None:
    """Return the `Authorization` header for a hub, or None if the user has no token.

    The token is looked for in the same places as by `huggingface_hub`. Raises BadRequest if the token has invalid
    characters, or if the file in `HF_TOKEN_PATH` is unreadable. The error never quotes the token.
    """
    if environment.get("HF_HUB_DISABLE_IMPLICIT_TOKEN", "").upper() in ("1", "ON", "YES", "TRUE"):
        return None
    origin = "HF_TOKEN" if environment.get("HF_TOKEN") else "HUGGING_FACE_HUB_TOKEN"
    if not (token := environment.get(origin, "").strip()):
        home = environment.get("HF_HOME") or f"{environment.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
        text = Template(environment.get("HF_TOKEN_PATH") or f"{home}/token").safe_substitute(environment)
        path = Path(os.path.expanduser(text))  # noqa: PTH111 -- raises no error
        try:
            token = path.read_text(errors="replace").strip()
            origin = str(path)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            reason = f"cannot read the hub's token from {path}: {error.strerror}"
            if environment.get("HF_TOKEN_PATH"):
                raise BadRequest(reason) from error
            log.warning("%s; continuing without a token", reason)
            return None
    if token and not _TOKEN.fullmatch(token):
        raise BadRequest(f"the token in {origin} has spaces or other invalid characters")
    return f"Bearer {token}" if token else None


def pull_model(
    node: NodeClient,
    reference: ModelReference,
    counter: ByteCounter,
    *,
    parallel: int,
    selection: FileSelection,
    authorization: str | None,
) -> Pulled:
    """Download and verify the selected files of a model's revision, `parallel` at a time.

    Raises the errors of `fetch`, or SourceLied if the hub's description of the files is malformed.
    """
    node = replace(node, silence_seconds=_SILENCE_SECONDS)

    def read(target: str) -> tuple[Fetched, Any]:
        sink = MemorySink(_LIST_BYTES_MAX)
        item = DownloadTarget(str(reference), target, authorization=authorization)
        return fetch(node, item, sink, counter), parsed(sink.getvalue())

    files: list[DownloadTarget] = []
    try:
        root, description = read(f"/{reference.hub}/{reference.description}")
        reference = replace(reference, revision=str(description["sha"]))
        page: str | None = f"/{reference.hub}/{reference.files}"
        while page is not None:
            fetched, entries = read(page)
            listed = FileListing(entries).files.values()
            files += [_item(reference, file, authorization) for file in listed if selection.has(file.path)]
            page = link[1] if (link := _NEXT.search(fetched.headers.get("Link", ""))) else None
    except NodeRefused as error:
        if error.status == 404 and error.reason.startswith("unknown endpoint"):  # A hub's own 404 has another reason.
            raise Unobtainable(f"{reference}: {reference.hub} is not a hub of this node (--hub)") from error
        raise
    except (KeyError, TypeError, ValueError) as error:
        raise SourceLied(f"{reference}: the hub does not describe its files as expected: {error!r}") from error
    selection.check(reference, len(files))
    parts = in_parallel(node, partial(fetch, sink=None, counter=counter), files, parallel)
    return Pulled(str(reference), root, tuple(parts))


def _item(reference: ModelReference, file: ListedFile, authorization: str | None) -> DownloadTarget:
    target = f"/{reference.hub}/{reference.file(file.path)}"
    return DownloadTarget(
        f"{reference.repository}/{file.path}", target, file.digest, file.size, authorization=authorization
    )
