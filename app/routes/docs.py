"""The API's documentation, for programs (`/openapi.json`) and for people (`/docs`, which is Swagger UI)."""

from starlette.requests import Request
from starlette.responses import FileResponse, RedirectResponse, Response

from app.routes.static import APP, Site

# Swagger UI's style sheet contains icons as data: URLs. Everything else is a file of this node.
_POLICY = "default-src 'self'; img-src 'self' data:; object-src 'none'; base-uri 'none'; frame-ancestors 'none'"
_SITE = Site(APP / "web" / "api_docs" / "docs.html", _POLICY, {})

get_docs = _SITE.page
get_docs_asset = _SITE.file


async def get_docs_with_slash(_request: Request) -> Response:
    """Redirect `/docs/` to `/docs`, because the page's relative links work only there."""
    return RedirectResponse("../docs")


async def get_openapi(_request: Request) -> Response:
    """Respond with the OpenAPI document from which `app.api` was generated, as JSON."""
    return FileResponse(APP / "api" / "openapi.json", media_type="application/json")
