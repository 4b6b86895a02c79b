"""What nodes store about access, and the hashes in it.

A changed literal needs a migration: see docs/development/design.md, Formats.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from app.access.checks.requests import ANY_SIGNATURE
from app.access.records.fact_files import FactFiles
from app.access.records.principals import PrincipalNames, principal_in
from app.access.records.store import keys_of
from app.access.repositories import Repositories, full_name
from app.access.rules import facts
from app.access.rules.decision import Identity, Principals
from app.access.rules.facts import Contains, Outcome, Verdict, content_id
from app.content.key import ContentKey
from app.content.requester import Requester
from app.resolver.fingerprints import Fingerprints
from tests.access.authorizers import HOST, LAYER, SCOPE, subject
from tests.access.world import basic
from tests.cache.unopened import unopened_cache
from tests.support.trees import files_in, write_files

IDENTITY = "2cc419eaa5e675d379d98992d1d50e5b96915f23297d8bd5d6d6d94bc76fc99a"
"""That of SCOPE."""

LINES = {
    Verdict("alice", Outcome.MEMBER, 1500): '{"principal":"alice","outcome":"member","date":1500}]~57b88282',
    Verdict("alice", Outcome.MISSING, 1500, "user", "layer", wants_password=True): (
        '{"principal":"alice","outcome":"missing","date":1500,"user":"user","content":"layer","wants_password":true}'
        "]~6042bef9"
    ),
    Contains("layer", "alice", 1500): '{"content":"layer","shown_to":"alice","date":1500}]~d4570b73',
    Contains("layer", "alice", 1500, 7, "host", to_pod=True): (
        '{"content":"layer","shown_to":"alice","date":1500,"size":7,"host":"host","to_pod":true}]~65cf9445'
    ),
}
FILE = "".join(f'\n["{IDENTITY}",{line}' for line in LINES.values()).encode()


def test_facts_are_written(tmp_path: Path) -> None:
    FactFiles(unopened_cache(tmp_path)).append([(IDENTITY, one) for one in LINES])
    ((name, data),) = files_in(tmp_path).items()
    assert Path(name).match("v2/facts/*.log")
    assert data == FILE + b"\n"


def test_facts_are_read_from_files_and_from_the_names_of_empty_ones(tmp_path: Path) -> None:
    others, _, last = FILE.rpartition(b"\n")
    write_files(tmp_path, {"v2/facts/0123456789abcdef.log": others, f"v2/facts/{last.decode()}": b""})
    assert set(FactFiles(unopened_cache(tmp_path)).read()) == {(IDENTITY, one) for one in LINES}


def test_words() -> None:
    assert list(Outcome) == ["allowed", "member", "vouched", "denied", "hidden", "refused", "missing"]
    assert [facts.PUBLIC, facts.THIS_NODE] == ["anonymous", "node"]
    assert [facts.SOME_CREDENTIAL, facts.IMPORTER, facts.SENDER] == ["credential", "import", "sent"]
    assert facts.DOWNLOADER == "downloaded"
    assert (facts.UNDATED, ANY_SIGNATURE) == (0, "any")


def test_keys_in_gossip() -> None:
    assert keys_of(SCOPE, "alice") == [f"access:0:{IDENTITY}:alice", f"access:1:{IDENTITY}:alice"]


async def test_fingerprint_differs_by_secret_and_by_host() -> None:
    asked = [("Basic alice", "Reg.Test"), ("Basic bob", HOST), ("Basic alice", "other.test")]
    first, *others = [await Fingerprints().of(*one, Requester.NODE) for one in asked]
    assert first == "7a38e4606baf4a9164e86304d619a8a5fe20245baab60c27eb5702a92fb89ad8"
    assert first not in others


def test_principals() -> None:
    assert principal_in(SCOPE, "fingerprint") == "e9e0b4bcb4bb644356d8d4fcdd72cbe4"
    assert principal_in(SCOPE, None, "sig=1") == "a81591663cf78fa2e0665a90dfcd7e2b"


async def test_principals_and_users_of_credentials() -> None:
    names, request, token = PrincipalNames(Fingerprints()), subject(LAYER), Identity("Basic alice")
    principal = "dda039460172308683e8951ab40f38d9"
    assert await names.of(request, token) == Principals(principal, "pull")
    assert await names.of(request, replace(token, is_node=True)) == Principals(principal, "provider", is_node=True)
    assert (await names.of(request, Identity(basic("AWS"), is_node=True))).user == "node"
    assert (await names.of(request, Identity(basic("AWS")))).user == "4985"


@pytest.mark.parametrize("registry", ["docker.io", "index.docker.io", "registry-1.docker.io"])
def test_scope_in_docker_hub(registry: str) -> None:
    assert full_name(registry, "alpine") == "docker.io/library/alpine"


def test_content_is_the_same_before_and_after_verification() -> None:
    keys = ContentKey.of_digest(LAYER), ContentKey.of_unverified(LAYER, HOST)
    assert set(map(content_id, keys)) == {"2134d5dd6d1fc3bdca6e27aad4ced8c4"}


def test_host_is_the_same_by_its_name_and_by_its_url() -> None:
    host_id = Repositories({"alias.test": f"https://{HOST}"}).host_id
    assert {host_id(one) for one in (HOST, "REG.test:443", "alias.test")} == {"57a374037989b089"}
