"""Which range requests count as the resumption of an interrupted download."""

from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.source import Content, Stat
from app.routes.responses.http_range import RequestedRange
from app.routes.responses.resumes import Resumes

CLIENT = ("127.0.0.1", 40000)


def cached_blob(data: bytes) -> Content:
    """Return a blob without a URL, for which upstream must not be asked."""
    digest = Digest.of(data)
    return Content(ContentKey.of_digest(digest), digest, len(data), Stat(len(data), None), None)


def test_download_without_a_url_is_remembered_by_its_content_key() -> None:
    interrupted = cached_blob(b"interrupted")
    resumes = Resumes()
    resumes.interrupt(CLIENT, interrupted, 3)
    assert resumes.is_guarded(CLIENT, interrupted, RequestedRange(3, 5))
    assert not resumes.is_guarded(CLIENT, cached_blob(b"another blob"), RequestedRange(3, 5))
