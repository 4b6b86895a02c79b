"""The functions that the generated routes call. They translate between HTTP and the rest of peerd."""

from starlette.convertors import PathConvertor, register_url_convertor
from starlette.exceptions import HTTPException
from starlette.requests import Request


def require_exact_path(request: Request) -> None:
    """For routes that end in fixed text. Starlette's patterns end with `$`, which also matches before a line break."""
    if request.scope["path"].endswith("\n"):
        raise HTTPException(404)


class _AnyPath(PathConvertor):
    """Matches the rest of a path, also with line breaks, which a URL or a name may contain as %0A.

    Starlette's own convertor does not match those, and such requests would get a 404.
    """

    regex = "(?s:.*)"


# Must run before routes are defined, because that compiles their paths. The routes import this package first.
register_url_convertor("path", _AnyPath())
