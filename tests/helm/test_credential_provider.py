"""What peerd's container sees of the kubelet's credential provider."""

import pytest

from tests.helm.chart import environment, peerd_of, render, serve_of, volumes
from tests.helm.conftest import Rendered

CONFIG, PLUGINS = "/run/peerd/provider-config", "/run/peerd/providers"


@pytest.mark.parametrize(
    ("value", "paths"),
    [
        pytest.param("eks", {PLUGINS: "/etc/eks/image-credential-provider"}, id="one directory"),
        pytest.param(
            "aks",
            {
                CONFIG: "/var/lib/kubelet/credential-provider-config.yaml",
                f"{PLUGINS}/acr-credential-provider": "/var/lib/kubelet/credential-provider/acr-credential-provider",
                "/etc/kubernetes/azure.json": "/etc/kubernetes/azure.json",
            },
            id="a cloud",
        ),
        pytest.param(
            {"config": "/etc/providers.d", "binDir": "/usr/bin/", "extraPaths": ["/root/.aws"]},
            {CONFIG: "/etc/providers.d", PLUGINS: "/usr/bin", "/root/.aws": "/root/.aws"},
            id="own paths",
        ),
    ],
)
def test_mounts(value: object, paths: dict[str, str]) -> None:
    documents = render({"peerd": {"upstream": {"credentialProvider": value}}})
    of_pod = volumes(peerd_of(documents)["spec"]["template"]["spec"])
    mounts = [one for one in serve_of(documents)["volumeMounts"] if "provider" in one["name"]]
    assert {one["mountPath"]: of_pod[one["name"]]["hostPath"]["path"] for one in mounts} == paths
    assert all(one["readOnly"] for one in mounts)
    config = CONFIG if CONFIG in paths else f"{PLUGINS}/config.json"
    options = environment(documents)
    assert [options[f"PEERD_CREDENTIAL_PROVIDER_{name}"] for name in ("CONFIG", "BIN_DIR")] == [config, PLUGINS]


def test_pod_needs_no_plugin_directory_in_a_read_only_usr() -> None:
    value = {"config": "/usr/libexec/kubelet/plugins/config.json", "binDir": "/usr/libexec/kubelet/plugins/"}
    documents = render({"peerd": {"upstream": {"credentialProvider": value}}})
    of_pod = volumes(peerd_of(documents)["spec"]["template"]["spec"])
    assert [one["hostPath"]["path"] for name, one in of_pod.items() if "provider" in name] == ["/usr/libexec"]
    options = environment(documents)
    assert options["PEERD_CREDENTIAL_PROVIDER_BIN_DIR"] == f"{PLUGINS}/kubelet/plugins"
    assert options["PEERD_CREDENTIAL_PROVIDER_CONFIG"] == f"{PLUGINS}/kubelet/plugins/config.json"


def test_it_is_off_by_default(rendered: Rendered) -> None:
    assert "provider" not in str(peerd_of(rendered("defaults"))).lower()
