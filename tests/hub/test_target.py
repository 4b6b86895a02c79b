"""Which requests of hub clients are for files and pages of repositories."""

import pytest

from app.errors import BadRequest
from app.hub.target import parse_target

COMMIT = "1110a243fdf4706b3f48f1d95db1a4f5529b4d41"


@pytest.mark.parametrize(
    ("text", "at_commit", "description"),
    [
        ("org/m/resolve/main/config.json", f"org/m/resolve/{COMMIT}/config.json", "api/models/org/m/revision/main"),
        (
            "gpt2/resolve/v1.0/a%20b.json?download=true",
            f"gpt2/resolve/{COMMIT}/a%20b.json",
            "api/models/gpt2/revision/v1.0",
        ),
        (
            "datasets/org/d/resolve/refs%2Fpr%2F1/resolve/x",
            f"datasets/org/d/resolve/{COMMIT}/resolve/x",
            "api/datasets/org/d/revision/refs%2Fpr%2F1",
        ),
        (
            "datasets/org/d/resolve/refs/convert/parquet/default/0.parquet",
            f"datasets/org/d/resolve/{COMMIT}/default/0.parquet",
            "api/datasets/org/d/revision/refs%2Fconvert%2Fparquet",
        ),
        ("datasets/squad/resolve/main/x", f"datasets/squad/resolve/{COMMIT}/x", "api/datasets/squad/revision/main"),
        (
            "spaces/org/app/resolve/main/app.py",
            f"spaces/org/app/resolve/{COMMIT}/app.py",
            "api/spaces/org/app/revision/main",
        ),
        ("api/models/org/m", f"api/models/org/m/revision/{COMMIT}", "api/models/org/m/revision/main"),
        (
            "api/models/gpt2?expand=sha",
            f"api/models/gpt2/revision/{COMMIT}?expand=sha",
            "api/models/gpt2/revision/main",
        ),
        (
            "api/models/gpt2/tree/v2/sub?recursive=true",
            f"api/models/gpt2/tree/{COMMIT}/sub?recursive=true",
            "api/models/gpt2/revision/v2",
        ),
    ],
)
def test_target_at_commit(text: str, at_commit: str, description: str) -> None:
    target = parse_target(text)
    assert target is not None
    assert str(target.at(COMMIT)) == at_commit
    assert str(target.description) == description


@pytest.mark.parametrize(
    "text",
    [
        "api/whoami-v2",
        "api/models?search=bert",
        "api/datasets/squad/parquet",
        "api/models/gpt2/auth-check?x=y",
        "api/spaces/semantic-search?q=chat",
        "api/buckets/org/data/paths-info",
        "buckets/org/data/resolve/a.bin",
        "api/models/org/model/xet-read-token/main",
        "org/model/resolve/main/",
        "org/model/tree/main",
        "",
    ],
)
def test_other_requests_are_not_targets(text: str) -> None:
    assert parse_target(text) is None


@pytest.mark.parametrize(
    "path", ["../secret/m/resolve/main/x", "o/m/resolve/main/%2e%2E/x", "o/m/resolve/main/a%2f..%2fx", "api/./x"]
)
def test_paths_with_dots_are_rejected(path: str) -> None:
    with pytest.raises(BadRequest):
        parse_target(path)
