"""A Kubernetes node: a kubelet and containerd, with their own namespaces, cgroups and disk (boot.sh)."""

import json
import shutil
import signal
from collections.abc import Sequence
from pathlib import Path

from tests.containerd.folders import write_files
from tests.containerd.network import Host
from tests.e2e.control_plane import SERVICES, ControlPlane
from tests.e2e.images import PAUSE
from tests.e2e.programs import network_plugins, search_path
from tests.support.commands import output_of
from tests.support.ports import listens
from tests.support.program import Program
from tests.support.providers import configuration, entry
from tests.support.releases import ROOT

MIRRORS = "/etc/containerd/certs.d"

_PROVIDERS = "eks/image-credential-provider"
"""Below /etc, as on EKS."""

_CONTAINERD = """\
version = 3

[plugins."io.containerd.cri.v1.images"]
discard_unpacked_layers = {discards_layers}

[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "{pause}"

[plugins."io.containerd.cri.v1.runtime"]
restrict_oom_score_adj = true  # For hosts without CAP_SYS_RESOURCE.
disable_apparmor = true  # Its profile would stay in the host's kernel.
cni.bin_dirs = ["{plugins}"]
"""


class Node:
    """A node that boots at once. It registers with `taint`, and has the images in the archives `preloaded`.

    `kubelet` has more settings for its kubelet.
    """

    def __init__(
        self,
        host: Host,
        parent: Path,
        control: ControlPlane,
        *,
        taint: str = "",
        preloaded: Sequence[Path] = (),
        discards_layers: bool = False,
        **kubelet: object,
    ) -> None:
        number = host.address.rpartition(".")[2]
        self.name = f"node-{number}"
        self.host = host
        pods = f"198.18.{number}.0/24"
        output_of(host.command("ip", "route", "add", SERVICES, "via", control.host.address))
        output_of(control.host.command("ip", "route", "add", pods, "via", host.address))
        folder = parent / self.name
        write_files(folder / "etc", _configuration(control, pods, kubelet, discards_layers=discards_layers))
        shutil.copy(Path(__file__).with_name("credential_provider.sh"), folder / "etc" / _PROVIDERS / "plugin")
        for archive in preloaded:
            (folder / archive.name).symlink_to(archive)
        command = host.command(
            *("env", "--ignore-environment", f"PATH={search_path()}", f"SSL_CERT_FILE={control.ca}"),
            *(ROOT / "scripts/in_cgroup.sh", self.name),
            *("unshare", "--uts", "--ipc", "--pid", "--mount-proc", "--fork", "--kill-child"),
            *(Path(__file__).with_name("boot.sh"), self.name, folder),
            *(f"--kubeconfig={control.kubeconfig}", f"--node-ip={host.address}"),
            f"--image-credential-provider-config=/etc/{_PROVIDERS}/config.json",
            f"--image-credential-provider-bin-dir=/etc/{_PROVIDERS}",
            *([f"--register-with-taints={taint}=true:NoSchedule"] if taint else []),
        )
        self.program = Program(self.name, command, folder / "log", ready=self.runs_kubelet)

    def runs_kubelet(self) -> bool:
        return self.listens(10250)

    def listens(self, port: int) -> bool:
        return self.host.inside(lambda: listens("127.0.0.1", port))

    def power_off(self) -> None:
        self.program.end(signal.SIGKILL)

    def shell(self, script: str) -> str:
        """Run commands as root on this node, as by SSH."""
        enter = ("nsenter", f"--target={self._first_process}", "--mount", "--net", "--pid")
        return output_of([*enter, "sh", "-euc", script], env={"PATH": search_path()}, timeout=120)

    def plugin_has_password(self) -> bool:
        """Whether the kubelet's credential provider returns a password now."""
        return "password" in self.shell(f"bash /etc/{_PROVIDERS}/plugin </dev/null || true")

    def path(self, path: str) -> Path:
        """Where the tests see a file of this node."""
        return Path(f"/proc/{self._first_process}/root{path}")

    def mirror_files(self) -> dict[str, str]:
        """The text of each `hosts.toml`, by registry."""
        return {path.parent.name: path.read_text() for path in self.path(MIRRORS).glob("*/hosts.toml")}

    def mirror_entries(self) -> set[str]:
        """The names of all files, folders and links in containerd's mirror folder, and of peerd's link to it."""
        folder = self.path(MIRRORS)
        return {path.name for path in (*folder.rglob("*"), *folder.parent.glob(f"{folder.name}:*"))}

    @property
    def _first_process(self) -> int:
        return int(Path(f"/proc/{self.program.pid}/task/{self.program.pid}/children").read_text())


def _configuration(
    control: ControlPlane, pods: str, more: dict[str, object], *, discards_layers: bool
) -> dict[str, str]:
    """The node's files in /etc."""
    addresses = {"type": "host-local", "ranges": [[{"subnet": pods}]], "routes": [{"dst": "0.0.0.0/0"}]}
    bridge = {"type": "bridge", "isGateway": True, "ipam": addresses}
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        # Only the cluster's own network reaches it.
        "authentication": {"anonymous": {"enabled": True}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [control.host.address],
        "clusterDomain": "cluster.local",
        "failSwapOn": False,
        "makeIPTablesUtilChains": False,
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        "syncFrequency": "10s",  # How soon pods see a changed keep list.
    }
    return {
        "hosts": "127.0.0.1 localhost\n",
        "resolv.conf": f"nameserver {control.host.address}\n",
        "cni/net.d/pods.conflist": json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}),
        "containerd/config.toml": _CONTAINERD.format(
            pause=PAUSE, plugins=network_plugins(), discards_layers=json.dumps(discards_layers)
        ),
        f"{_PROVIDERS}/config.json": configuration(entry("gcr.io")),
        "kubelet.json": json.dumps(kubelet | more),
    }
