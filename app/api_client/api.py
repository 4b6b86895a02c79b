"""Typed functions for a node's /api/v1 (see openapi/).

The functions raise NodeRefused for an error response, and NodeUnreachable if there is no usable response.
"""

import json
import time
from dataclasses import asdict
from urllib.parse import quote, urlencode

import httpx
from pydantic import BaseModel, ValidationError

from app.api.models import (
    GoalList,
    ImageNames,
    ItemList,
    MemberList,
    Preheat,
    PullList,
    Purge,
    RegistryCheckRequest,
    RegistryVerdict,
    Report,
    Savings,
    SimulatedPull,
    SimulationRequest,
    Status,
    TransferList,
)
from app.api_client.node import NodeClient, NodeUnreachable, fault_text
from app.content import key_proof
lazy from app.content.reference import ALL_FILES, FileSelection


def status(node: NodeClient) -> Status:
    """Return the node's state."""
    return _call(node, Status, "GET", "/api/v1/status")


def members(node: NodeClient) -> MemberList:
    """Return the members that the node knows, including itself."""
    return _call(node, MemberList, "GET", "/api/v1/members")


def transfers(node: NodeClient) -> TransferList:
    """Return current and recent transfers to the node's clients."""
    return _call(node, TransferList, "GET", "/api/v1/transfers")


def items(
    node: NodeClient, *, all_nodes: bool, limit: int, image: str | None = None, key: bytes | None = None
) -> ItemList:
    """Return the images, files and models of the node, or of all nodes.

    `key` is the node's private TLS key, or None if the caller cannot read that key. With a key, the request proves that
    the caller has it, and the node then reveals the names of private images.
    """
    query = _query(limit, image, all_nodes=all_nodes)
    return _call(node, ItemList, "GET", f"/api/v1/items?{query}", None, **_proof(key))


def pulls(node: NodeClient, *, all_nodes: bool, limit: int, image: str | None, key: bytes | None) -> PullList:
    """Return the pulls of the node, or of all nodes. The arguments are as for `items`."""
    query = _query(limit, image, all_nodes=all_nodes)
    return _call(node, PullList, "GET", f"/api/v1/pulls?{query}", None, **_proof(key))


def _query(limit: int, image: str | None, *, all_nodes: bool) -> str:
    fields = {"all_nodes": str(all_nodes).lower(), "limit": limit}
    return urlencode(fields if image is None else fields | {"image": image}, errors="surrogateescape")


def _proof(key: bytes | None) -> dict[str, str]:
    return {} if key is None else {key_proof.HEADER: key_proof.key_proof(key, time.time())}


def savings(node: NodeClient) -> Savings:
    """Return the cluster's totals of bytes sent to clients and bytes downloaded from upstream."""
    return _call(node, Savings, "GET", "/api/v1/savings")


def findings(node: NodeClient) -> Report:
    """Return the findings of all nodes."""
    return _call(node, Report, "GET", "/api/v1/findings")


def goals(node: NodeClient, reference: str | None = None, *, key: bytes | None = None) -> GoalList:
    """Return the progress of the content that nodes store permanently ("keep") or unpack in advance ("prepare").

    If `reference` is given, only that image, file or model is listed. `key` is as for `items`.
    """
    query = "" if reference is None else f"?reference={quote(reference, safe='')}"
    return _call(node, GoalList, "GET", f"/api/v1/goals{query}", None, **_proof(key))


def start_preheat(
    node: NodeClient,
    references: list[str],
    nodes: int | str,
    selection: FileSelection | None = None,
    authorization: str | None = None,
) -> Preheat:
    """Start pre-pulling `references` onto some nodes, and return without waiting for the downloads.

    `nodes` is a number of nodes, or `"all"`. `selection` and `authorization` apply only to models. Without a
    selection, all their files are downloaded.
    """
    document = {"references": references, "nodes": nodes, **asdict(selection or ALL_FILES)}
    headers = {"X-Hub-Authorization": authorization} if authorization else {}
    return _call(node, Preheat, "POST", "/api/v1/preheat", json.dumps(document).encode(), **headers)


def preheat(node: NodeClient, identity: str) -> Preheat:
    """Return the progress of the preheat (the pre-pull) whose ID `start_preheat` has returned."""
    return _call(node, Preheat, "GET", f"/api/v1/preheat/{quote(identity, safe='')}")


def purge(node: NodeClient, target: str, *, all_nodes: bool, key: bytes | None = None) -> Purge:
    """Purge a digest, an image or a URL from the cache. With `all_nodes`, a node that has a TLS key requires `key`."""
    query = "?all_nodes=true" if all_nodes else ""
    return _call(node, Purge, "DELETE", f"/api/v1/contents/{quote(target, safe=':')}{query}", None, **_proof(key))


def check_at_registry(
    node: NodeClient, request: RegistryCheckRequest, secret: str | None, key: bytes | None
) -> RegistryVerdict:
    """Have the node ask the registry about an image. `secret` is a pull secret as an `Authorization` header."""
    return _drill(node, RegistryVerdict, "check", request, secret, key)


def simulate_pull(node: NodeClient, request: SimulationRequest, secret: str | None, key: bytes | None) -> SimulatedPull:
    """Return how a pull would end on a new node during an outage."""
    return _drill(node, SimulatedPull, "simulation", request, secret, key)


def select_authorized(node: NodeClient, images: list[str], secret: str | None, key: bytes | None) -> list[str]:
    """Return the images in whose repositories the cluster knows a pull secret to be authorized."""
    return _drill(node, ImageNames, "authorized", ImageNames(images=images), secret, key).images


def _drill[Model: BaseModel](
    node: NodeClient, model: type[Model], path: str, request: BaseModel, secret: str | None, key: bytes | None
) -> Model:
    headers = _proof(key) | ({"X-Pull-Secret": secret} if secret else {})
    return _call(node, model, "POST", f"/api/v1/drill/{path}", request.model_dump_json().encode(), **headers)


def _call[Model: BaseModel](
    node: NodeClient, model: type[Model], method: str, target: str, body: bytes | None = None, **more: str
) -> Model:
    headers = {"Accept": "application/json", "Content-Type": "application/json", **more}
    try:
        with node.request(method, target, headers=headers, body=body) as response:
            return model.model_validate_json(response.read())
    except httpx.RequestError as error:
        raise NodeUnreachable(f"{node.url} aborted its response to {method} {target}: {fault_text(error)}") from error
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        location = ".".join(str(part) for part in first["loc"])
        raise NodeUnreachable(
            f"{node.url} runs another version of peerd: invalid {model.__name__} at {location or 'the top level'}: {first['msg']}"
        ) from error
