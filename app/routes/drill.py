"""Routes for `peerd drill`. They reveal which private images the cluster has, so they need the proof of the key."""

from fastapi import Request
from starlette.responses import Response

from app.api import models
from app.content.digest import Digest
from app.content.manifest_document import Platform
from app.content.reference import ImageReference
from app.routes.error_responses import problem
from app.routes.node import knows_key, node_of


async def check_at_registry(
    request: Request, *, body: models.RegistryCheckRequest, x_pull_secret: str | None, x_peerd_key_proof: str | None
) -> models.RegistryVerdict | Response:
    """Ask the registry about an image as a pull would, and return what it has said."""
    if (refusal := await _refusal(request, x_peerd_key_proof)) is not None:
        return refusal
    return await node_of(request).operations.registry_check.check(
        ImageReference.parse(body.image),
        x_pull_secret,
        running=[Digest.parse(one) for one in body.running],
        platforms=[Platform.parse(one) for one in body.platforms],
        fetches=body.fetch,
    )


async def simulate_pull(
    request: Request, *, body: models.SimulationRequest, x_pull_secret: str | None, x_peerd_key_proof: str | None
) -> models.SimulatedPull | Response:
    """Return how a pull would end on a new node during an outage."""
    if (refusal := await _refusal(request, x_peerd_key_proof)) is not None:
        return refusal
    simulation = node_of(request).operations.simulation
    return await simulation.pull(ImageReference.parse(body.image), Platform.parse(body.platform), x_pull_secret)


async def select_authorized(
    request: Request, *, body: models.ImageNames, x_pull_secret: str | None, x_peerd_key_proof: str | None
) -> models.ImageNames | Response:
    """Return the images in whose repositories the cluster knows a pull secret to be authorized."""
    if (refusal := await _refusal(request, x_peerd_key_proof)) is not None:
        return refusal
    is_authorized = node_of(request).operations.registry_check.is_authorized
    return models.ImageNames(
        images=[one for one in body.images if await is_authorized(ImageReference.parse(one), x_pull_secret)]
    )


async def _refusal(request: Request, proof: str | None) -> Response | None:
    """Return a 403 unless the client can read the node's key. With `--insecure-peers`, any client can act as a peer."""
    node = node_of(request)
    if (node.settings.insecure_peers and node.settings.tls is None) or await knows_key(node, proof):
        return None
    advice = "run `peerd drill` in the peerd pod, or set PEERD_TLS_KEY to the node's --tls-key"
    return problem(403, "a drill needs proof of this node's key", advice=advice)
