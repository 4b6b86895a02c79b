"""Typed functions for a node's /api/v1 (see openapi/). All raise NodeUnreachable and NodeRefused."""

from dataclasses import asdict
from typing import TypeVar
from urllib.parse import quote

from pydantic import BaseModel, ValidationError

from app.api.models import GoalList, ItemList, MemberList, Preheat, Purge, Status, TransferList
from app.client.node import Node, NodeRefused, NodeUnreachable
from app.content.reference import ALL_FILES, Selection

_Model = TypeVar("_Model", bound=BaseModel)


def status(node: Node) -> Status:
    """Return the node's state."""
    return _read(node, Status, node.get_json("/api/v1/status"))


def members(node: Node) -> MemberList:
    """Return the members that the node knows, including itself."""
    return _read(node, MemberList, node.get_json("/api/v1/members"))


def transfers(node: Node) -> TransferList:
    """Return current and recent transfers to the node's clients."""
    return _read(node, TransferList, node.get_json("/api/v1/transfers"))


def items(node: Node, *, all_nodes: bool, limit: int) -> ItemList:
    """Return the images, files and models of the node, or of all nodes."""
    try:
        return _read(node, ItemList, node.get_json(f"/api/v1/items?all_nodes={str(all_nodes).lower()}&limit={limit}"))
    except NodeRefused as error:
        if error.status != 404:
            raise
        raise NodeUnreachable(f"{node.url} runs an older version of peerd, which cannot list its content") from error


def goals(node: Node, reference: str | None = None) -> GoalList | None:
    """Return what the cluster keeps or prepares, or only for one reference; None from an older version of peerd."""
    query = "" if reference is None else f"?reference={quote(reference, safe='')}"
    try:
        return _read(node, GoalList, node.get_json(f"/api/v1/goals{query}"))
    except NodeRefused as error:
        if error.status != 404:
            raise
        return None


def start_preheat(
    node: Node,
    references: list[str],
    nodes: int | str,
    selection: Selection = ALL_FILES,
    authorization: str | None = None,
) -> Preheat:
    """Start to preheat this many nodes, or `all`; returns at once. `selection` and `authorization` are for models."""
    patterns = {
        name: values for name, values in asdict(selection).items() if values
    }  # Older nodes refuse these fields.
    document = {"references": references, "nodes": nodes, **patterns}
    headers = {"X-Hub-Authorization": authorization} if authorization else {}
    return _read(node, Preheat, node.post_json("/api/v1/preheat", document, headers))


def preheat(node: Node, identity: str) -> Preheat:
    """Return the progress of a preheat."""
    return _read(node, Preheat, node.get_json(f"/api/v1/preheat/{quote(identity, safe='')}"))


def purge(node: Node, target: str, *, all_nodes: bool) -> Purge:
    """Purge a digest, an image or a URL from the cache."""
    query = "?all_nodes=true" if all_nodes else ""
    return _read(node, Purge, node.delete(f"/api/v1/contents/{quote(target, safe=':')}{query}"))


def _read(node: Node, model: type[_Model], text: bytes) -> _Model:
    try:
        return model.model_validate_json(text)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        place = ".".join(str(part) for part in first["loc"])
        raise NodeUnreachable(
            f"{node.url} runs another version of peerd: invalid {model.__name__} at {place or 'the top level'}: {first['msg']}"
        ) from error
