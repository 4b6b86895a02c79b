"""Serves the files of the status page and of the API's documentation."""

from collections.abc import Mapping
from pathlib import Path

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, Response

from app.paths import is_file

APP = Path(__file__).parent.parent

_MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".png": "image/png", ".svg": "image/svg+xml"}
_NOT_SERVED = ("README.md", "SHA256SUMS")


class Site:
    """Serves one HTML page, and the files in and below its folder.

    The page's links are relative, so that a proxy may add a path prefix. The folder is scanned once, and requests are
    looked up in the resulting list of files, which rules out path traversal. `policy` is the page's
    Content-Security-Policy, and `headers` are sent with all responses.
    """

    def __init__(self, page: Path, policy: str, headers: Mapping[str, str]) -> None:
        self._page = page
        self._policy = policy
        self._headers = headers
        found = (path for path in page.parent.rglob("*") if is_file(path) and path != page)
        self._files = {path.name: path for path in found if path.name not in _NOT_SERVED}

    async def page(self, _request: Request) -> Response:
        """Respond with the HTML page and its Content-Security-Policy."""
        headers = {**self._headers, "Content-Security-Policy": self._policy}
        return FileResponse(self._page, media_type="text/html", headers=headers)

    async def file(self, _request: Request, *, file: str) -> Response:
        """Respond with the page's file of the given name. Raises HTTPException with 404 if there is no such file."""
        if (path := self._files.get(file)) is None:
            raise HTTPException(404, f"/{self._page.stem} has no file {file!r}")
        headers = {**self._headers, "X-Content-Type-Options": "nosniff"}
        return FileResponse(path, media_type=_MEDIA_TYPES.get(path.suffix, "text/plain"), headers=headers)
