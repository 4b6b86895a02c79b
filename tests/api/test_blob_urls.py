"""The URL after `/blobs/`, in the forms that clients and proxies send."""

import pytest

from app.routes.file_url import upstream_url


@pytest.mark.parametrize(
    ("path", "url"),
    [
        ("https://host/a%2Fb%20c", "https://host/a%2Fb%20c"),
        ("https%3A%2F%2Fhost%2Fa%2520b", "https://host/a%20b"),
        ("http:/host:9000/a", "http://host:9000/a"),
        # boto3 1.45 with this endpoint_url
        ("https%3A/s3.eu-west-1.amazonaws.com/bucket/a%20b%2Bc", "https://s3.eu-west-1.amazonaws.com/bucket/a%20b%2Bc"),
        ("http%3A/minio.local%3A9000/bucket/a%3Ab", "http://minio.local:9000/bucket/a%3Ab"),
    ],
)
def test_url_is_restored(path: str, url: str) -> None:
    assert upstream_url(f"/blobs/{path}".encode(), b"v=%3A") == f"{url}?v=%3A"
