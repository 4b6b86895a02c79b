"""Files with Serf's encryption key, with an agent's RPC token, and with its saved members."""

import base64
from pathlib import Path

import pytest

from peerd_gossip import MembershipError, SerfConfig, read_key, read_rpc_token
from peerd_gossip.membership.serf_agent import SNAPSHOT, saved_addresses


@pytest.mark.parametrize("content", ["", "not base64!", base64.b64encode(bytes(20)).decode()])
def test_a_file_without_a_key_is_refused(tmp_path: Path, content: str) -> None:
    (tmp_path / "key").write_text(content)
    with pytest.raises(MembershipError, match="key"):
        read_key(tmp_path / "key")


@pytest.mark.parametrize("content", ["a token", "a token\n", "\ufeffa token\r\n"], ids=ascii)
def test_the_token_is_read_from_a_file(tmp_path: Path, content: str) -> None:
    (tmp_path / "token").write_text(content, newline="")
    assert read_rpc_token(tmp_path / "token") == "a token"


@pytest.mark.parametrize("content", [b"", b" \n", b"\xff\xfe"])
def test_a_file_without_a_token_is_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "token").write_bytes(content)
    with pytest.raises(MembershipError, match="token"):
        read_rpc_token(tmp_path / "token")


def test_saved_addresses_are_those_of_members_that_were_alive_last(tmp_path: Path) -> None:
    config = SerfConfig(state=tmp_path)
    assert saved_addresses(config) == {}
    lines = ["alive: a.1 10.0.0.1:5003", "alive: b.1 10.0.0.2:5003", "clock: 4", "alive: c.1 [fd00::3]:5003"]
    (tmp_path / SNAPSHOT).write_text(
        "\n".join([*lines, "not-alive: b.1", "leave", "alive: d.1 10.\0\0.4:5003", "alive: e.1 10.0."])
    )
    assert saved_addresses(config) == {"a.1": "10.0.0.1:5003", "c.1": "[fd00::3]:5003"}
