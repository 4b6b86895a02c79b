"""The status page. Its data comes from `/api/v1`, and browsers load its files only from this node."""

from starlette.requests import Request
from starlette.responses import Response

from app.routes.static import APP, Site

_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none';"
    " form-action 'none'; frame-ancestors 'none'"
)
_SITE = Site(APP / "page" / "page.html", _POLICY, {"Cache-Control": "no-cache"})


async def get_page(_request: Request) -> Response:
    """The page."""
    return _SITE.page()


async def get_page_asset(_request: Request, *, file: str) -> Response:
    """One file of the page."""
    return _SITE.file(file)
