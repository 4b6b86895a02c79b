"""Content keys, names and resolutions. A changed literal needs a migration: see docs/development/design.md, Formats."""

import json

import pytest

from app.content import signatures
from app.content.digest import Digest
from app.content.file_headers import credential_of
from app.content.key import ContentKey, common_name
from app.content.names import Name, Resolution
from app.content.pull_token import PullToken, unwrapped
from app.content.validator import Validator

DIGEST = Digest("sha256", "a" * 64)
ETAG = Validator(f'"{"b" * 32}"', None, None)
TIME = Validator(None, "Wed, 21 Oct 2015 07:28:00 GMT", 5)


def constructors_of(kind: type) -> set[str]:
    return {name for name, member in vars(kind).items() if isinstance(member, classmethod)}


def test_key_of_each_constructor() -> None:
    keys = {
        "of_digest": ContentKey.of_digest(DIGEST),
        "of_unverified": ContentKey.of_unverified(DIGEST, "Reg.Test:5000"),
        "of_private": ContentKey.of_private(DIGEST, "Hub.Test"),
        "apart": ContentKey.apart(DIGEST, "Reg.Test"),
        "of_url": ContentKey.of_url("https://Files.Test/a?b=1&sv=2&sig=3", ETAG),
        "of_any_query": ContentKey.of_any_query(f"https://files.test/{DIGEST}?token=1", ETAG, 5),
        "of_alike": ContentKey.of_alike("https://files.test/a?b=1&x-id=GetObject", ETAG, 5),
    }
    assert keys.keys() == constructors_of(ContentKey)
    assert {name: str(key) for name, key in keys.items()} == {
        "of_digest": str(DIGEST),
        "of_unverified": f"{DIGEST}@reg.test:5000",
        "of_private": f"{DIGEST}@!hub.test",
        "apart": "url:4111f00644f2b351bd63cb5f8aa8c488e90cee73a9eeedb7038a8fc440fc1534",
        "of_url": "url:4d2f51cac8f8d7a02e8474c81a39710326c5c33678ee0915a0475feb4c2a81cc",
        "of_any_query": "url:b8e04af58d8c8fa3f737cded80bdb9e8db4b3a465414c0d9a6b10541d33da4dc",
        "of_alike": "url:4d2f51cac8f8d7a02e8474c81a39710326c5c33678ee0915a0475feb4c2a81cc",
    }


def test_table_of_signatures() -> None:
    """No example URL would notice a further row. The module says how to add a scheme without changing this table."""
    rows = {
        (" ".join(sorted(one.proof)), " ".join(sorted(one.others)), one.prefix, one.shared)
        for one in signatures._SCHEMES
    }
    assert rows == {
        ("sig sv", "saoid scid sdd se ses si sip ske skoid sks skt sktid skv sp spr sr srt ss st suoid", None, True),
        ("x-amz-signature", "", "x-amz-", True),
        ("x-goog-signature", "", "x-goog-", True),
        ("key-pair-id signature", "expires policy", None, True),
        ("awsaccesskeyid expires signature", "x-amz-security-token", None, False),
        ("expires googleaccessid signature", "", None, False),
        ("accesskeyid expires signature", "x-obs-security-token", None, False),
        ("expires ossaccesskeyid signature", "security-token", "x-oss-ac-", False),
        (
            "x-oss-expires x-oss-signature",
            "x-oss-access-key-id x-oss-additional-headers x-oss-credential x-oss-date x-oss-security-token x-oss-signature-version",
            None,
            False,
        ),
        (
            "q-ak q-signature",
            "q-header-list q-key-time q-sign-algorithm q-sign-time q-url-param-list x-cos-security-token",
            None,
            False,
        ),
        ("expires keyname signature", "urlprefix", None, False),
    }
    assert signatures._SELECTS_BYTES.pattern == "snapshot|versionid|partnumber|response-.*"


def test_urls_that_are_hashed() -> None:
    url = "HTTPS://Files.Test:443/A%2f?z=1&S%69g=2&sv=3&KeyName=4&Signature=5&Expires=6&a=%2f+#part"
    assert signatures.canonical_url(url) == "https://files.test:443/A%2f?z=1&a=%2f+"
    assert signatures.named_url(url) == "https://files.test:443/A%2f?z=1&KeyName=4&Signature=5&Expires=6&a=%2f+"


def test_keys_of_other_versions_of_a_file() -> None:
    by_time = ContentKey.of_url("https://files.test/a", TIME).text
    assert by_time == "url:a1aa51ad12f73bf6aff4a9c3e3e7876e96b22b9cebaf889a67be758a18379aeb"
    encoded = ContentKey.of_url("https://files.test/a", ETAG, "gzip").text
    assert encoded == "url:0bd1625030205ae1656e8ad40d2b26bc14a4f2d020bd7d9ddbb81977816f215a"
    with_any_query = str(ContentKey.of_any_query(f"https://files.test/{DIGEST}?token=1", ETAG, 5, "gzip"))
    assert with_any_query == "url:4ba9c0ec9b56d519e0f9fda9c10f7bff0dc6d173917607a73b70f16f837aeeec"
    assert ContentKey("url:1").personal("fingerprint").text == "url:1~74f508ab1815e3f86a0574ddc0450048"
    assert ContentKey("url:1~2").next_copy.text == "url:1~784433acb578e8f5885b8a1820eb8d4b"


@pytest.mark.parametrize(
    ("text", "common", "names_digest", "is_promoted"),
    [
        ("sha256:a", "sha256:a", True, True),
        ("sha256:a@reg.test", "sha256:a", True, True),
        ("sha256:a@!hub.test", "sha256:a", True, False),
        ("url:1~2", "url:1~2", False, False),
    ],
)
def test_meaning_of_stored_keys(text: str, common: str, names_digest: bool, is_promoted: bool) -> None:
    key = ContentKey(text)
    assert (common_name(text), key.names_digest, key.is_promoted) == (common, names_digest, is_promoted)


def test_name_of_each_constructor() -> None:
    names = {
        "of_tag": Name.of_tag("reg.test", "team/app", "v1"),
        "of_hub": Name.of_hub("https://hub.test", "what", is_private=False),
        "of_scope": Name.of_scope("reg.test/team/app"),
        "of_imported": Name.of_imported(Name("tag")),
        "of_imports": Name.of_imports(Name("scope")),
        "of_deleted": Name.of_deleted(Name("tag")),
        "of_pulled": Name.of_pulled(Name("tag")),
        "of_sample": Name.of_sample(Name("scope")),
        "of_kept": Name.of_kept(Name("tag")),
        "of_copy": Name.of_copy("url:1"),
        "of_url": Name.of_url("https://Files.Test/a?b=1&sv=2&sig=3"),
        "of_variant": Name.of_variant(Name("url"), "fingerprint"),
        "of_uncacheable": Name.of_uncacheable(Name("url"), "fingerprint"),
        "of_any_variant": Name.of_any_variant(Name("url")),
        "of_alike": Name.of_alike(Name("url"), "fingerprint"),
    }
    assert names.keys() == constructors_of(Name)
    assert {constructor: name.identity for constructor, name in names.items()} == {
        "of_tag": "a4ca1802e2f7eb13da515dc529cd830acd19b3e56d0aaff5fe5efdf62e706227",
        "of_hub": "31d7612d5da0de137b419bfb66b5cb5f4bb9a805876c46de0574d1dc78ce2c7c",
        "of_scope": "2cc419eaa5e675d379d98992d1d50e5b96915f23297d8bd5d6d6d94bc76fc99a",
        "of_imported": "a0bc792d8bceadd734ff12480473aac459735c6b5d5c1ca6b34c4ecd5f45c93f",
        "of_imports": "64932cc7299be5496b25a8469e80e2abd9af84a91c8912dea5b4abbe723ab957",
        "of_deleted": "f6da8e92c47b0f0d7326146e914bc250d521adc26433451f14ad8766c206c8a2",
        "of_pulled": "f2ac05d127c7d41ff73cb5f7afb4523377d4e6f640f2bc2bacffb83ac494a03e",
        "of_sample": "f92326326bf41f5ae0e84000d6778017db63dd29ebe8daebb7b0a4176d49ec47",
        "of_kept": "1f822222c51f4d0988981b7019f1b76056fabf8b21ebf9720e52d8b1efbe7e66",
        "of_copy": "1d17504fa0c4f6b8080fe0dab5773fb9498d23a1ad285b77b3505d01b29c8599",
        "of_url": "7613c4adeb1245b3806d9a2bdc4b07634d0c53a1e19f9ebce67ef84dc938ad1e",
        "of_variant": "43957f27c64f878803020041354cca42f3664d342522bbd7c6d101704b097a52",
        "of_uncacheable": "5efee7e399ccc266f2c58722c3f8afbd8c4d1b3f718ee7ac84ca1790c2a9bb71",
        "of_any_variant": "6583c7650a93a9c8fae05d2f21eb92abfd90953f321fbb9a0f0b9719b28d2e19",
        "of_alike": "e28092993307d4d04faad83fce5c5426ae7d8e57ee86b35fa184848e79108217",
    }


def test_text_of_a_credential() -> None:
    assert credential_of("Basic a", ()) == "Basic a"
    assert credential_of("Basic a", (("b", "1"), ("c", "2"))) == "Basic a\nb: 1\nc: 2"
    assert credential_of(None, (("b", "1"),)) == "\nb: 1"


def test_headers_that_may_be_for_one_client_are_not_stored() -> None:
    found = Resolution(5, validator=ETAG, headers=(("vary", "accept"), ("x-user", "a")))
    assert json.loads(found.to_json())["headers"] == [["vary", "accept"], ["x-user", "a"]]
    assert json.loads(found.lasting.to_json())["headers"] == [["vary", "accept"]]


def test_commit_is_the_validator_of_a_branch() -> None:
    assert Resolution.of_commit("c0ffee") == Resolution(None, validator=Validator("c0ffee", None, None))
    assert [Resolution.of_commit("c0ffee").commit, Resolution(5, validator=ETAG).commit] == ["c0ffee", None]


def test_private_name_at_a_hub() -> None:
    identity = Name.of_hub("https://hub.test", "what", is_private=True).identity
    assert identity == "03c710c4eb570946bd2fa70383abf6f30b5cf701863184a8aade215f111b55d3"


@pytest.mark.parametrize(
    ("resolution", "fields"),
    [
        pytest.param(
            Resolution(5, DIGEST, "application/json", seen_at=1700000000.5),
            {
                "size": 5,
                "digest": str(DIGEST),
                "media_type": "application/json",
                "validator": None,
                "last_modified": None,
                "ranged": True,
                "encoding": None,
                "seen_at": 1700000000.5,
                "headers": [],
                "freshness": None,
            },
            id="tag",
        ),
        pytest.param(
            Resolution(5, None, None, TIME, TIME.last_modified, ranged=False, encoding="gzip"),
            {
                "size": 5,
                "digest": None,
                "media_type": None,
                "validator": {"etag": None, "last_modified": "Wed, 21 Oct 2015 07:28:00 GMT", "size": 5},
                "last_modified": "Wed, 21 Oct 2015 07:28:00 GMT",
                "ranged": False,
                "encoding": "gzip",
                "seen_at": 0.0,
                "headers": [],
                "freshness": None,
            },
            id="file",
        ),
    ],
)
def test_resolution(resolution: Resolution, fields: dict[str, object]) -> None:
    assert json.loads(resolution.to_json()) == fields
    read = Resolution.from_json(json.dumps(fields))
    assert (read, read.seen_at) == (resolution, resolution.seen_at)


def test_pull_token() -> None:
    token = PullToken("5f1d", "ghcr.io", "Basic YTpi")
    assert token.text == "peerd.5f1d.676863722e696f.YTpi"
    assert PullToken.of(f"Bearer {token.text}") == token
    assert PullToken.of("Bearer peerd.5f1d.61..retry") == PullToken("5f1d", "a", None, is_retry=True)
    assert unwrapped("Bearer peerd.5f1d.61.") is not None, "its refusal must not count for anonymous clients"
