"""What logins cost, and what findings say about those that keep images from being shared."""

import time
from pathlib import Path

import pytest

from app.doctor import bypass_causes
from app.doctor.mirroring import check_logins, observe_mirroring
from app.pull_tracker.record import Bytes, Pull
from app.settings.loading import load_settings
from tests.access.in_process import local_node
from tests.access.pulls import gets, image
from tests.access.world import ALICE, World
from tests.upstream.conversation import response


def test_bypass_is_blamed_on_the_login_only_if_it_is_missing_or_refused(world: World, tmp_path: Path) -> None:
    manifest = next(target for target in image(world, "alice/app") if "/manifests/" in target)
    world.refusal = response(401, WWW_Authenticate='Basic realm="reg.test"')
    with local_node(tmp_path, *world.options, "--hosts", "reg.test", "--hosts-dir", str(tmp_path / "mirrors")) as node:

        def is_blamed(status: int, **headers: str) -> bool:
            assert (
                node.ask(manifest, method="HEAD", headers={"User-Agent": "containerd/v2.2.0", **headers}).status
                == status
            )
            node.health.bypasses.pulled(
                Pull(image="", registry="reg.test", began_at=time.time(), bytes=Bytes(bypassed=1))
            )
            return any(bypass_causes.REFUSED.why in one.seen for one in node.health.bypasses.findings().values())

        assert is_blamed(401)
        assert not is_blamed(200, Authorization=ALICE)
        assert is_blamed(401, Authorization="Basic d3Jvbmc6d3Jvbmc=")


def containerd_config(folder: Path, host: str) -> Path:
    table = 'plugins."io.containerd.grpc.v1.cri".registry'
    (folder / "config.toml").write_text(
        f'version = 2\n[{table}]\nconfig_path = "{folder}"\n'
        f'[{table}.configs."{host}".auth]\nauth = "{ALICE.split()[1]}"\n'
    )
    return folder / "config.toml"


@pytest.mark.parametrize(
    ("password_for", "hosts", "is_given", "count"),
    [
        pytest.param("reg.test", "reg.test", False, 1, id="mirrored"),
        pytest.param("reg.test", "_default", False, 1, id="_default"),
        pytest.param("reg.test", "reg.test", True, 0, id="given to the node"),
        pytest.param("other.test", "reg.test", False, 0, id="for another registry"),
    ],
)
def test_doctor_names_a_password_that_only_containerd_has(
    tmp_path: Path, password_for: str, hosts: str, is_given: bool, count: int
) -> None:
    config = str(containerd_config(tmp_path, password_for))
    options = {"hosts": [hosts], "containerd_config": config, "containerd_socket": str(tmp_path / "none.sock")}
    settings = load_settings({**options, "registry_auth": config if is_given else None}, {})
    lines = [finding.line for finding in check_logins(observe_mirroring(settings))]
    assert len(lines) == count
    assert all(part in line for line in lines for part in ("login at reg.test", "registry.configs", "--registry-auth"))


def test_node_uses_the_password_in_the_configuration_of_containerd(world: World, tmp_path: Path) -> None:
    private, config = image(world, "alice/app"), containerd_config(tmp_path, "reg.test")
    with local_node(tmp_path, *world.options, "--registry-auth", str(config)) as node:
        assert {target: gets(node, target) for target in private} == private


def test_pull_with_a_right_password_causes_one_401(world: World, tmp_path: Path) -> None:
    """containerd 2 first asks without a credential, both to resolve an image and to fetch it."""
    private, agent = image(world, "alice/app"), {"User-Agent": "containerd/v2.2.0"}
    with local_node(tmp_path, *world.options) as node:
        for target, data in private.items():
            assert [gets(node, target, one, **agent) for one in (None, ALICE)] == [None, data]
    asked = [one for target in private for one in world.origin.asked_for(target.partition("?")[0])]
    assert sum(one.authorization is None for one in asked) == 1
