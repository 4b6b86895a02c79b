import codecs
import json
from base64 import b64encode, urlsafe_b64encode
from pathlib import Path

import pytest

from app.upstream.auth.credentials import Credential, CredentialFile, read_docker_config
from tests.upstream.registry import write_auths

AUTH = b64encode(b"me:pass:word").decode()
ME = Credential("me", "pass:word")


def config(tmp_path: Path, auths: dict) -> CredentialFile:
    return CredentialFile(write_auths(tmp_path, auths))


@pytest.mark.parametrize(
    ("key", "registry"),
    [
        ("ghcr.io", "ghcr.io"),
        ("GHCR.io", "ghcr.IO"),
        ("https://ghcr.io", "ghcr.io"),
        ("https://ghcr.io/", "ghcr.io"),
        ("http://localhost:5000/v2/", "localhost:5000"),
        ("https://index.docker.io/v1/", "docker.io"),
        ("docker.io", "docker.io"),
        ("registry-1.docker.io", "docker.io"),
        ("https://index.docker.io/v1/", "index.docker.io"),
        ("quay.io/team", "quay.io"),
        ("quay.io/team/app", "quay.io"),
        ("https://quay.io/v2/team/", "quay.io"),
        ("ghcr.io:443", "ghcr.io"),
        ("*.dkr.ecr.*.amazonaws.com", "1234.dkr.ecr.eu-west-1.amazonaws.com"),
        ("*.azurecr.io/team", "me.azurecr.io"),
        ("*.corp.example:5000", "a.corp.example:5000"),
        ("[::1]:5000", "[::1]:5000"),
    ],
)
def test_matching_keys(tmp_path: Path, key: str, registry: str) -> None:
    assert config(tmp_path, {key: {"auth": AUTH}}).find(registry, "team/app") == [ME]


@pytest.mark.parametrize(
    ("key", "registry"),
    [
        ("ghcr.io", "evil-ghcr.io"),
        ("ghcr.io", "ghcr.io:5000"),
        ("localhost:5000", "localhost"),
        ("quay.io/tea", "quay.io"),
        ("quay.io/team/app/more", "quay.io"),
        ("*.azurecr.io", "azurecr.io"),
        ("*.azurecr.io", "a.b.azurecr.io"),
        ("*.azurecr.io", "me.azurecr.io.evil.example"),
        ("*.corp.example", "a.corp.example:5000"),
        ("*", "ghcr.io"),
    ],
)
def test_keys_of_other_registries(tmp_path: Path, key: str, registry: str) -> None:
    assert config(tmp_path, {key: {"auth": AUTH}}).find(registry, "team/app") == []


def test_entries_are_ordered_by_path(tmp_path: Path) -> None:
    auths = {
        "*.io": {"username": "any", "password": "x"},
        "quay.io": {"auth": AUTH},
        "https://quay.io": {"username": "second", "password": "x"},
        "quay.io/team/app": {"auth": ""},
        "quay.io/team": {"username": "team", "password": "x"},
    }
    names = [credential.username for credential in config(tmp_path, auths).find("quay.io", "team/app")]
    assert names == ["team", "me", "second", "any"]


@pytest.mark.parametrize(
    ("entry", "want"),
    [
        pytest.param({"auth": AUTH}, ME, id="auth"),
        pytest.param({"username": "me", "password": "pass:word"}, ME, id="plain text"),
        pytest.param({"auth": b64encode(b"me:pass:word\0\0").decode()}, ME, id="padded with NUL"),
        pytest.param({"auth": AUTH, "username": "x", "password": "y"}, ME, id="auth takes precedence"),
        pytest.param({"auth": "%%%", "username": "me", "password": "pass:word"}, ME, id="invalid auth"),
        pytest.param({"auth": AUTH.rstrip("=")}, ME, id="without padding"),
        pytest.param({"auth": f"{AUTH[:5]}\r\n{AUTH[5:]}\n"}, ME, id="line breaks"),
        pytest.param({"Auth": AUTH}, ME, id="capitals"),
        pytest.param({"auth": urlsafe_b64encode("ü:>?>?ÿ".encode()).decode()}, Credential("ü", ">?>?ÿ"), id="URL-safe"),
        pytest.param({"auth": AUTH, "identitytoken": "T"}, Credential("me", "", "T"), id="an identity token"),
        pytest.param({"identitytoken": "T"}, Credential("", "", "T"), id="only an identity token"),
        pytest.param({}, None, id="empty, for a helper"),
        pytest.param({"auth": b64encode(b"no colon").decode()}, None, id="no colon"),
        pytest.param({"username": 1, "password": 2}, None, id="numbers"),
        pytest.param("nonsense", None, id="not an object"),
    ],
)
def test_entries(tmp_path: Path, entry: object, want: Credential | None) -> None:
    assert config(tmp_path, {"ghcr.io": entry}).find("ghcr.io", "a/b") == ([want] if want else [])


def test_changed_file_is_read_again(tmp_path: Path) -> None:
    file = config(tmp_path, {})
    assert file.find("ghcr.io", "a") == []
    config(tmp_path, {"ghcr.io": {"auth": AUTH}})
    assert file.find("ghcr.io", "a") == [ME]


def test_password_in_latin_1_is_sent_unchanged(tmp_path: Path) -> None:
    auth = b64encode("me:größe".encode("latin-1")).decode()
    assert [one.basic for one in config(tmp_path, {"ghcr.io": {"auth": auth}}).find("ghcr.io", "a")] == [
        f"Basic {auth}"
    ]


ENTRIES = {"ghcr.io": {"auth": AUTH, "email": "me@corp.example"}}


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(json.dumps(ENTRIES).encode(), id=".dockercfg"),
        pytest.param(json.dumps({"HttpHeaders": {"X": "1"}, **ENTRIES}).encode(), id=".dockercfg with other settings"),
        pytest.param(codecs.BOM_UTF8 + json.dumps({"auths": ENTRIES}, indent=1).encode(), id="byte-order mark"),
        pytest.param(json.dumps({"auths": ENTRIES}).encode("utf-16"), id="UTF-16"),
        pytest.param(
            codecs.BOM_UTF8
            + json.dumps(
                {
                    "kind": "Secret",
                    "data": {".dockerconfigjson": b64encode(json.dumps({"auths": ENTRIES}).encode()).decode()},
                }
            ).encode(),
            id="a Kubernetes secret",
        ),
    ],
)
def test_other_file_formats(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "config.json"
    path.write_bytes(data)
    CredentialFile(path).check()
    assert CredentialFile(path).find("ghcr.io", "a") == [ME]


@pytest.mark.parametrize(
    "entry", ["SECRET", {"auth": "SECRET%"}, {"auth": b64encode(b"SECRET").decode()}, {"username": "SECRET"}], ids=repr
)
def test_invalid_entry_is_logged_and_others_are_used(
    tmp_path: Path, entry: object, caplog: pytest.LogCaptureFixture
) -> None:
    file = config(tmp_path, {"https://SECRET:SECRET@broken.example/team": entry, "ghcr.io": {"auth": AUTH}})
    file.check()
    assert "broken.example/team" in caplog.text
    assert "SECRET" not in caplog.text
    assert b64encode(b"SECRET").decode() not in caplog.text
    assert "ghcr.io" not in caplog.text
    assert file.find("ghcr.io", "a") == [ME]


@pytest.mark.parametrize("text", ["", "{", "[]", '{"auths": []}', "\ud800"])
def test_invalid_file(tmp_path: Path, text: str, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "config.json"
    path.write_bytes(text.encode(errors="surrogatepass"))
    with pytest.raises(ValueError, match=r"is not a Docker config\.json"):
        CredentialFile(path).check()
    assert CredentialFile(path).find("ghcr.io", "a") == []
    assert "not used for now" in caplog.text


def test_missing_file(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="cannot be read"):
        CredentialFile(tmp_path / "missing").check()
    assert CredentialFile(tmp_path / "missing").find("ghcr.io", "a") == []


def test_no_file() -> None:
    CredentialFile(None).check()
    assert CredentialFile(None).find("ghcr.io", "a") == []


def test_repr_contains_no_secret() -> None:
    assert "pass" not in repr(ME)
    assert "SECRET" not in repr(Credential("", "", "SECRET"))


@pytest.mark.parametrize(
    ("authorization", "want"),
    [
        (f"Basic {AUTH}", ME),
        (f"basic  {AUTH}", ME),
        ("Bearer abc", None),
        ("Basic ?", None),
        ("", None),
        (None, None),
    ],
)
def test_parse_basic_authorization(authorization: str | None, want: Credential | None) -> None:
    assert Credential.from_basic(authorization) == want


def test_format_basic_authorization() -> None:
    assert ME.basic == f"Basic {AUTH}"


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        pytest.param('{"auths":\n {"secret": {}}\n oops}', "not valid JSON at line 3, column 2$", id="syntax error"),
        pytest.param("apiVersion: v1\nkind: Secret\n", "--output json`$", id="Secret in YAML"),
    ],
)
def test_error_about_a_file_says_what_to_correct(tmp_path, text: str, fault: str) -> None:
    (tmp_path / "config.json").write_text(text)
    with pytest.raises(ValueError, match=fault):
        read_docker_config(tmp_path / "config.json")
