"""The commands find the token and select files as `huggingface_hub` does."""

from pathlib import Path

import pytest
from huggingface_hub.utils import filter_repo_objects

from app.cli.models import hub_authorization
from app.content.reference import FileSelection
from app.errors import BadRequest

PATHS = ["config.json", "A.JSON", "model.bin", "onnx/model.onnx", "onnx/config.json", "a[1].txt", "a1.txt"]


@pytest.mark.parametrize("include", [(), ("*.json",), ("onnx/", "model.???"), ("onnx",), ("a[1].txt",)])
@pytest.mark.parametrize("exclude", [(), ("onnx/",), ("*.bin", "config.json")])
def test_patterns_select_the_same_files(include: tuple[str, ...], exclude: tuple[str, ...]) -> None:
    expected = filter_repo_objects(PATHS, allow_patterns=list(include) or None, ignore_patterns=list(exclude))
    assert list(filter(FileSelection(include, exclude).has, PATHS)) == list(expected)


@pytest.mark.parametrize(
    ("environment", "token"),
    [
        ({"HF_TOKEN": " new\n", "HUGGING_FACE_HUB_TOKEN": "old", "HF_TOKEN_PATH": "$HOME/named"}, "new"),
        ({"HF_TOKEN": "", "HUGGING_FACE_HUB_TOKEN": "old"}, "old"),
        ({"HF_TOKEN_PATH": "~/named", "HF_HOME": "$HOME/hf"}, "named"),
        ({"HF_HOME": "$HOME/hf", "XDG_CACHE_HOME": "~/xdg"}, "hf/token"),
        ({"XDG_CACHE_HOME": "~/xdg"}, "xdg/huggingface/token"),
        ({}, ".cache/huggingface/token"),
        ({"HF_HOME": "~/none"}, None),
        ({"HF_TOKEN": "new", "HF_HUB_DISABLE_IMPLICIT_TOKEN": "true"}, None),
    ],
)
def test_places_of_the_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, environment: dict[str, str], token: str | None
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("named", "hf/token", "xdg/huggingface/token", ".cache/huggingface/token"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{name}\n")
    assert hub_authorization({"HOME": str(tmp_path), **environment}) == (token and f"Bearer {token}")


def test_unreadable_token_is_an_error_only_if_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "token").mkdir()
    assert hub_authorization({"HF_HOME": str(tmp_path)}) is None
    assert "cannot read the hub's token" in caplog.text
    with pytest.raises(BadRequest, match="cannot read the hub's token"):
        hub_authorization({"HF_TOKEN_PATH": str(tmp_path / "token")})


def test_invalid_token_is_not_quoted() -> None:
    with pytest.raises(BadRequest, match=r"^the token in HF_TOKEN has spaces or other invalid characters$"):
        hub_authorization({"HF_TOKEN": "hf_secret\nX: y"})
