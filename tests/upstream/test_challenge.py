import pytest

from app.upstream.auth.challenge import Challenge, challenges


@pytest.mark.parametrize(
    ("header", "want"),
    [
        pytest.param(None, [], id="none"),
        pytest.param("", [], id="empty"),
        pytest.param("Basic", [Challenge("basic")], id="only a scheme"),
        pytest.param('Basic realm="Registry Realm"', [Challenge("basic", {"realm": "Registry Realm"})], id="basic"),
        pytest.param(
            'Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull"',
            [
                Challenge(
                    "bearer",
                    {
                        "realm": "https://auth.docker.io/token",
                        "service": "registry.docker.io",
                        "scope": "repository:a/b:pull",
                    },
                )
            ],
            id="Docker Hub",
        ),
        pytest.param(
            'bearer Realm = "x", scope="repository:a:pull,push"',
            [Challenge("bearer", {"realm": "x", "scope": "repository:a:pull,push"})],
            id="spaces, upper case, and a comma in quotes",
        ),
        pytest.param(
            'Bearer realm="x", Basic realm="y"',
            [Challenge("bearer", {"realm": "x"}), Challenge("basic", {"realm": "y"})],
            id="two in one header",
        ),
        pytest.param(
            "Bearer realm=x,error=invalid_token",
            [Challenge("bearer", {"realm": "x", "error": "invalid_token"})],
            id="tokens",
        ),
        pytest.param(r'Basic realm="a \"b\" \\ c"', [Challenge("basic", {"realm": 'a "b" \\ c'})], id="quoted pairs"),
        pytest.param('Basic realm="open', [Challenge("basic")], id="unclosed quote"),
        pytest.param(
            'Negotiate abc==, BASIC Realm="x"',
            [Challenge("negotiate"), Challenge("basic", {"realm": "x"})],
            id="token68",
        ),
        pytest.param(
            "Bearer realm=https://a.example/token?a=b&c=d,service=a.example:5000",
            [Challenge("bearer", {"realm": "https://a.example/token?a=b&c=d", "service": "a.example:5000"})],
            id="URLs without quotes",
        ),
        pytest.param("@@@", [], id="invalid"),
    ],
)
def test_parse_challenges(header: str | None, want: list[Challenge]) -> None:
    assert challenges(header) == want


@pytest.mark.parametrize(
    ("header", "count"),
    [(" " * 2_000_000, 0), ("Bearer" + " " * 2_000_000 + "\x80", 1), ("a, " * 100_000, 100_000)],
    ids=["blanks", "blanks after a scheme", "many schemes"],
)
def test_long_header_does_not_block_node(header: str, count: int) -> None:
    """A parser whose work grows with the square of the number of blanks would need hours."""
    assert len(challenges(header)) == count
