"""The first node sends a registry with tokens and redirects no more requests than containerd alone."""

from collections import Counter
from collections.abc import Iterator
from functools import partial

import pytest

from app.content.digest import Digest
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.releases import Programs, with_each_release
from tests.support.nodes import PATIENT
from tests.support.oci import build_image
from tests.support.registry import AUTHORIZATION, PASSWORD, USER
from tests.support.relay import ANONYMOUS, RELAY_PORT, Relay, Request, running_relay

pytestmark = [pytest.mark.system, with_each_release]

LAYERS = 10


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory, programs: Programs) -> Iterator[Fleet]:
    folder, containerd = tmp_path_factory.mktemp("counts"), partial(Containerd, programs=programs)
    with running_fleet(folder, 2, *PATIENT, containerd=containerd, registry_port=RELAY_PORT) as fleet:
        yield fleet


def requests_of_pull(relay: Relay, machine: Machine, name: str, *, mirrored: bool) -> list[Request]:
    """Pull an image, and return the machine's requests up to its last download."""
    relay.requests.clear()
    machine.pull(name, *(("--user", f"{USER}:{PASSWORD}") if relay.is_private else ()), mirrored=mirrored)
    own = [one for one in relay.requests if one.client == machine.host.address]
    return own[: max(number for number, one in enumerate(own, start=1) if one.kind == "store")]


@pytest.mark.parametrize("kind", ["public", "private"])
def test_first_node_requests_each_part_once(fleet: Fleet, kind: str) -> None:
    first, other = fleet.machines
    image, same_kind = (build_image(seed=f"{kind} {number}", layers=LAYERS) for number in range(2))
    with running_relay(fleet.registry, is_private=kind == "private") as relay:
        requests = requests_of_pull(relay, first, fleet.registry.publish(image, f"{kind}/a"), mirrored=True)
        alone = requests_of_pull(relay, other, fleet.registry.publish(same_kind, f"{kind}/b"), mirrored=False)
        other.forget()  # Its node would otherwise ask whether that image is public.
    # Whether a pull with a secret is of a public image is shown by an anonymous login and a HEAD.
    public_check = [one for one in requests if kind == "private" and one.identity == ANONYMOUS]
    assert len(public_check) <= 2
    assert len(requests) - len(public_check) <= len(alone)
    downloads = Counter(one.reference for one in requests if one.kind == "store")
    assert downloads == dict.fromkeys(map(str, (image.config, *image.layers)), 1)
    assert "bytes=0-0" not in {one.range for one in requests}
    assert {one.method for one in requests if one.kind == "manifest" and one not in public_check} == {"GET"}


def test_nothing_is_read_ahead_for_a_client_that_only_reads_manifests(fleet: Fleet) -> None:
    """Programs that use containerd's library send its `User-Agent`."""
    node, image = fleet.machines[0].node, build_image(seed="inspected")
    fleet.registry.publish(image, "team/inspected")

    def get(kind: str, digest: Digest) -> int:
        target = f"/v2/team/inspected/{kind}/{digest}?ns={REGISTRY_NAME}"
        return node.ask(target, headers={"User-Agent": "containerd/2", "Authorization": AUTHORIZATION}).status

    with running_relay(fleet.registry) as relay:
        assert (get("manifests", image.manifest), get("blobs", image.config)) == (200, 200)
        assert [one.reference for one in relay.requests if one.kind == "store"] == [str(image.config)]
