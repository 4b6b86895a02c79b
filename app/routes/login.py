"""`/v2/token`: the token server for containerd on this node.

It wraps containerd's pull secret in a `PullToken`, without checking the secret or contacting the registry. The secret
is checked later, when containerd presents the token.
"""

import secrets
from urllib.parse import parse_qsl

from fastapi import Request
from starlette.responses import JSONResponse, Response

from app.content.pull_token import PullToken
from app.content.reference import parse_registry
from app.errors import BadRequest
from app.routes.challenges import is_local
from app.routes.error_responses import API_VERSION, oci_error
from app.upstream.auth.credentials import Credential


async def get_token(request: Request) -> Response:
    """Respond with a pull token that contains the client's pull secret, if any; see openapi/peerd.yaml.

    The client sends the secret in the URL-encoded body of a POST, or in the `Authorization` header of a GET.
    """
    if not is_local(request):
        return oci_error(404, "UNSUPPORTED", "peerd takes logins only on loopback; log in at the registry instead")
    if request.method == "POST":
        fields = _form(await request.body())
        credential: Credential | None = _credential_in(fields)
    else:
        fields = dict(request.query_params)
        credential = Credential.from_basic(request.headers.get("Authorization"))
    registry = parse_registry(fields.get("service", ""))
    basic = credential.basic if credential else None
    token = PullToken(secrets.token_hex(8), registry, basic, is_retry="retry" in request.query_params).text
    return JSONResponse({"token": token, "access_token": token}, headers={**API_VERSION, "Cache-Control": "no-store"})


def _form(body: bytes) -> dict[str, str]:
    """Parse a URL-encoded form. The bytes of a password are preserved, even if they are not UTF-8."""
    return dict(parse_qsl(body.decode(errors="surrogateescape"), errors="surrogateescape"))


def _credential_in(form: dict[str, str]) -> Credential:
    match form:
        case {"grant_type": "password", "username": username, "password": password}:
            return Credential(username, password)
        case {"grant_type": "refresh_token", "refresh_token": identity_token}:
            return Credential("", identity_token)
    raise BadRequest("the form needs a grant_type, and either username and password or a refresh_token")
