"""What `make release` checks before it builds anything, with the real oras and docker-registry."""

import json
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from app import __version__
from tests.support.conda_programs import conda_folder
from tests.support.origin import Origin, always
from tests.support.ports import free_port
from tests.support.registry import running_registry
from tests.upstream.conversation import response

ROOT = Path(__file__).parent.parent
CHART = "team/charts/peerd"
MANIFEST = f"/v2/{CHART}/manifests/{__version__}"

Refusal = Callable[[str], str]


@pytest.fixture
def refusal(tmp_path: Path) -> Refusal:
    """Starts a release to a host, and returns why it was refused, or nothing if the build began.

    The clone has no Python environment, so the build ends at its first step.
    """
    clone, programs = tmp_path / "clone", tmp_path / "bin"
    for name in ("scripts/release.sh", "app/__init__.py", "deploy/helm/Chart.yaml", "CHANGELOG.md"):
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name)
    programs.mkdir()
    for name in ("buildah", "helm", "syft"):
        (programs / name).symlink_to("/bin/false")
    environment = {"HOME": str(tmp_path), "PATH": f"{programs}:{conda_folder('oras')}:{os.environ['PATH']}"}
    for command in ("init", "add .", "-c user.name=test -c user.email=test@example.com commit --message test"):
        subprocess.run(["git", *command.split()], cwd=clone, env=environment, capture_output=True, check=True)

    def start(host: str) -> str:
        variables = {**environment, "REGISTRY": f"{host}/team", "PLAIN_HTTP": "true"}
        ended = subprocess.run(clone / "scripts/release.sh", env=variables, capture_output=True, text=True, check=False)
        return "" if "==> wheel" in ended.stdout else f"exit code {ended.returncode}: {ended.stderr}"

    return start


def test_version_is_released_only_once(refusal: Refusal, tmp_path: Path) -> None:
    with running_registry(tmp_path) as registry:
        assert not refusal(registry.netloc)
        chart = f"{registry.netloc}/{CHART}:{__version__}"
        subprocess.run([conda_folder("oras") / "oras", "push", "--plain-http", chart], capture_output=True, check=True)
        assert f"{chart} exists" in refusal(registry.netloc)


@pytest.mark.parametrize("status", [429, 503])
def test_failing_registry_may_have_the_version(refusal: Refusal, status: int) -> None:
    with Origin.running() as registry:
        registry.at(MANIFEST, always(response(status)))
        assert "cannot check whether" in refusal(registry.netloc)


def test_unreachable_registry_may_have_the_version(refusal: Refusal) -> None:
    assert "connection refused" in refusal(f"127.0.0.1:{free_port()}")


def test_missing_password_is_reported_before_the_build(refusal: Refusal, tmp_path: Path) -> None:
    with running_registry(tmp_path, with_password=True) as registry:
        assert "credential" in refusal(registry.netloc)


@pytest.mark.parametrize("status", [401, 403])
def test_first_release_where_unknown_repositories_are_denied(refusal: Refusal, status: int) -> None:
    with Origin.running() as registry:
        registry.at(MANIFEST, always(response(status)))
        assert not refusal(registry.netloc)


@pytest.mark.parametrize(("status", "code"), [(401, "UNAUTHORIZED"), (403, "DENIED"), (404, "NAME_UNKNOWN")])
def test_first_release_where_unknown_repositories_get_no_token(refusal: Refusal, status: int, code: str) -> None:
    with Origin.running() as registry:
        realm = registry.at("/token", always(response(status, json.dumps({"errors": [{"code": code}]}).encode())))
        registry.at(MANIFEST, always(response(401, WWW_Authenticate=f'Bearer realm="{realm}"')))
        assert not refusal(registry.netloc)
