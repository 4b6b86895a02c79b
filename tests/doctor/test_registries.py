"""A node that cannot reach a listed registry reports that, with the cause, until the registry responds again."""

import json
import ssl
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from app.content.requester import Requester
from app.doctor.finding import Finding
from app.doctor.registries import UnreachableRegistries
from app.errors import (
    UpstreamBlocked,
    UpstreamDenied,
    UpstreamDown,
    UpstreamError,
    UpstreamLimited,
    UpstreamUnavailable,
    UpstreamUnresolved,
    UpstreamUntrusted,
)
from app.upstream.hosts import KNOWN_SECONDS, Hosts
from app.upstream.messages import Hop, UpstreamResponse
from tests.support.clock import Clock
from tests.support.made import digest_of
from tests.support.nodes import Node, running_alone, running_nodes
from tests.support.origin import Origin, always
from tests.support.ports import free_port
from tests.upstream.conversation import response


def caused(error: UpstreamError, cause: OSError) -> UpstreamError:
    error.__cause__ = cause
    return error


async def note(hosts: Hosts, result: int | UpstreamError, registry: str = "docker.io") -> None:
    async def request() -> tuple[Hop | None, UpstreamResponse]:
        if isinstance(result, UpstreamError):
            raise result
        return None, UpstreamResponse(result, {})

    with suppress(UpstreamError):
        await hosts.watch(registry, Requester.NODE, request())


async def findings_after(*results: int | UpstreamError) -> list[Finding]:
    registries = UnreachableRegistries(hosts := Hosts(Clock()), bool)
    registries.note_client("registry-1.docker.io")
    for result in results:
        await note(hosts, result)
    return registries.findings()


@pytest.mark.parametrize(
    ("result", "cause"),
    [
        (UpstreamUnresolved("secret", host="secret"), "DNS"),
        (UpstreamUntrusted("secret"), "certificate"),
        (UpstreamBlocked("secret", status=403), "firewall"),
        (caused(UpstreamDown("secret"), TimeoutError("secret")), "time out"),
        (caused(UpstreamDown("secret"), ConnectionRefusedError("secret")), "refused"),
        (caused(UpstreamUnavailable("secret"), ssl.SSLError("secret")), "TLS"),
        (UpstreamDown("secret"), "5xx"),
        (502, "5xx"),
    ],
)
async def test_finding_names_the_cause_but_quotes_no_error(result: int | UpstreamError, cause: str) -> None:
    (finding,) = await findings_after(result)
    assert (finding.subject, cause in finding.seen, "secret" in finding.line) == ("docker.io", True, False)


@pytest.mark.parametrize("result", [200, 404, 501, UpstreamDenied("no", status=401)])
async def test_response_ends_the_finding(result: int | UpstreamError) -> None:
    assert await findings_after(502, result) == []


async def test_busy_node_changes_nothing() -> None:
    busy = UpstreamUnavailable("too many requests wait", retry_after_seconds=1)
    assert (len(await findings_after(busy)), len(await findings_after(502, busy))) == (0, 1)


async def test_rate_limit_is_one_finding_until_the_next_response() -> None:
    limited = UpstreamLimited("429 for team/secret", retry_after_seconds=1)
    (finding,) = await findings_after(502, limited)
    assert (finding.subject, "rate-limiting" in finding.seen, "secret" in finding.line) == ("docker.io", True, False)
    assert await findings_after(limited, 200) == []


@pytest.mark.parametrize("is_client_recent", [False, True])
async def test_finding_needs_a_recent_failure_and_a_recent_client(is_client_recent: bool) -> None:
    registries = UnreachableRegistries(hosts := Hosts(clock := Clock(0.0)), bool)
    registries.note_client("docker.io")
    await note(hosts, 502)
    clock.now = KNOWN_SECONDS - 1
    if is_client_recent:
        registries.note_client("docker.io")
    else:
        await note(hosts, 502)
    assert len(registries.findings()) == 1
    clock.now = KNOWN_SECONDS + 1
    assert registries.findings() == []


async def test_unlisted_registry_is_not_named() -> None:
    registries = UnreachableRegistries(hosts := Hosts(Clock()), "docker.io".__eq__)
    registries.note_client("secret.test")
    await note(hosts, 502, "secret.test")
    assert registries.findings() == []


@pytest.mark.system
class TestOnNodes:
    """`split.test` is reachable only from the first node."""

    @pytest.fixture
    def origin(self) -> Iterator[Origin]:
        with Origin.running() as origin:
            yield origin

    @pytest.fixture
    def nodes(self, origin: Origin, tmp_path: Path) -> Iterator[list[Node]]:
        each = [("--registry", f"split.test={url}") for url in (origin.url, f"http://127.0.0.1:{free_port()}")]
        with running_nodes(tmp_path, 2, "--registry", f"origin.test={origin.url}", each=each) as nodes:
            yield nodes

    def findings(self, node: Node) -> list[tuple[str, str, list[str]]]:
        """The subject, cause and nodes of each finding in the cluster."""
        report = node.program.wait_until(
            lambda: json.loads(node.ask("/api/v1/findings").body),
            "with the reports of all nodes",
            holds=lambda report: not report["unknown"],
        )
        return [(one["subject"], one["seen"].rpartition(": ")[2], one["nodes"]) for one in report["findings"]]

    def test_node_without_egress_is_named(self, nodes: list[Node]) -> None:
        for node in nodes:
            assert node.ask("/v2/team/app/manifests/v1?ns=split.test").status == 404
        cause = "connections are refused, reset or have no route"
        assert self.findings(nodes[0]) == [("split.test", cause, ["node-2"])]

    def test_outage_is_one_finding_until_it_ends(self, nodes: list[Node], origin: Origin) -> None:
        origin.at("/v2/team/app/manifests/v1", always(response(502)))
        for node in nodes:
            node.ask("/v2/team/app/manifests/v1?ns=origin.test")
        cause = "the responses are server errors (5xx)"
        assert self.findings(nodes[0]) == [("origin.test", cause, ["node-1", "node-2"])]
        for node in nodes:
            assert node.ask(f"{origin.blob(node.name.encode())}?ns=origin.test").status == 200
        assert self.findings(nodes[0]) == []

    def test_unreachable_blob_storage_counts(self, nodes: list[Node], origin: Origin) -> None:
        path = f"/v2/team/app/blobs/{digest_of(b'layer')}"
        origin.at(path, always(response(307, Location=f"http://127.0.0.1:{free_port()}/layer")))
        assert nodes[0].ask(f"{path}?ns=origin.test").status == 404
        assert [(subject, names) for subject, _, names in self.findings(nodes[0])] == [("origin.test", ["node-1"])]

    def test_air_gapped_node_reports_nothing(self, tmp_path: Path) -> None:
        with running_alone(tmp_path, "--air-gapped", "--registry", f"away.test=http://127.0.0.1:{free_port()}") as node:
            assert node.ask("/v2/team/app/manifests/v1?ns=away.test").status >= 400
            assert self.findings(node) == []
