"""Plays situations on four machines, each with a real containerd and a node.

All situations share these programs. Each side of a situation has host names and content of its own, so nothing is
restarted: before each pull, containerd gets the mirror file that it would have at this point of the history.
"""

import json
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import grpc

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import HostedNode
from tests.containerd.kubelet import pull_image, pulling_image
from tests.containerd.network import Host, network
from tests.containerd.releases import containerd_1, containerd_2
from tests.search.compare.costs import Clock, running_clock
from tests.search.compare.internet import HostWithNames, Internet, running_internet
from tests.search.compare.records import Record, faults_of
from tests.search.compare.sites import DOMAIN, HEADER, PASSWORDS, PREFIX, USER, Site, Traffic, etag_of
from tests.search.compare.situations import MACHINES, Change, Pull, Runtime, Server, Situation
from tests.support import made
from tests.support.hosted import running_hosted_nodes
from tests.support.needs import installed
from tests.support.oci import build_image
from tests.support.waiting import wait_until

CONTENT_BYTES = 100_000
"""Of a layer or a file: two chunks for the nodes, and four parts for containerd."""

_STORED_BYTES = 1 << 20
"""containerd writes this many at once."""

_PAUSE_SECONDS = 2.5
"""Longer than nodes remember a refusal, and than they take to advertise content."""

_FILE_PAUSE_SECONDS = 6.5
"""Longer than nodes use upstream's response for a file."""

_REPORT_SECONDS_MAX = 30.0
_OPTIONS = (
    *("--chunk-size", "64KiB", "--hub", "hf=http://127.0.0.1:9"),
    *("--mirror-timeout", "30s"),  # So that a busy machine makes no difference.
    *("--upstream-allow", f"*-origin.{DOMAIN}", "--upstream-allow", f"*-store.{DOMAIN}"),
    *("--upstream-allow", f"*-auth.{DOMAIN}", "--hosts", "_default"),
)
_CURL = {"file": [], "range": ["--range", "70000-70999"], "suffix": ["--range", "-500"], "head": ["--head"]}


def content_bytes(situation: Situation) -> int:
    """The size of the layer or the file."""
    return CONTENT_BYTES + (_STORED_BYTES if situation.has_cancelled_pull else 0)


@dataclass(frozen=True)
class Result:
    """How a pull ended.

    Attributes:
        got: which image, or which status and bytes of which version of a file; None after an error.
        reported_bytes: what the node of its machine has counted as bypassed.
        records: those that the node has added for this pull.
        record_faults: what is wrong with them.
    """

    got: str | None
    error: str
    traffic: Traffic
    reported_bytes: int = 0
    records: Sequence[Record] = ()
    record_faults: Sequence[str] = ()

    @property
    def bypassed_bytes(self) -> int:
        """The layers that containerd got directly, by the servers' logs. A failed pull leaves none."""
        return sum(self.traffic.direct_layers.values()) if self.got else 0


@dataclass(frozen=True)
class Machines:
    """The running machines. Below `folder`, `before` has the mirror files from before peerd."""

    folder: Path
    internet: Internet
    hosts: dict[str, Host]
    containerds: dict[str, Containerd]
    nodes: dict[str, HostedNode]
    clock: Clock

    def play(self, situation: Situation, *, with_peerd: bool) -> dict[int, Result]:
        """The result of each pull, by its place in the history. Each side of a situation can be played once."""
        sites, results = _sites(situation, with_peerd=with_peerd), {}
        reported = dict.fromkeys(MACHINES, 0)
        for site in sites:
            self.internet.add(site)
        for number, step in enumerate(situation.history):
            if isinstance(step, Change):
                for site in sites:
                    site.changes += [step] if step.at in ("all", site.role) else []
                continue
            traffic, began = Traffic(), self.clock.seconds
            for site in sites:
                site.begin(traffic)
            pull = self._download if situation.is_file else self._pull
            results[number] = Result(*pull(step, sites, with_peerd=with_peerd), traffic)
            traffic.cost.silence = self.clock.seconds - began  # containerd shows no bytes, and these few take no time.
            if with_peerd and (number + 1 < len(situation.history) or not situation.is_file):
                time.sleep(_FILE_PAUSE_SECONDS if situation.is_file else _PAUSE_SECONDS)
            if not situation.is_file:
                expected = reported[step.machine] + results[number].bypassed_bytes
                total = self._reported(step.machine, sites[0].name, expected)
                results[number] = replace(results[number], reported_bytes=total - reported[step.machine])
                reported[step.machine] = total
                has_asked_node = with_peerd and step.peerd == "runs"
                results[number] = self._with_records(situation, sites, results, has_asked_node=has_asked_node)
        return results

    def _with_records(
        self, situation: Situation, sites: list[Site], results: dict[int, Result], *, has_asked_node: bool
    ) -> Result:
        """The last of the results, with its records. The node may need a moment to see that a pull has ended."""
        *earlier, (number, result) = results.items()
        machine = situation.history[number].machine
        own = [one for place, one in earlier if situation.history[place].machine == machine]
        known = sum(len(one.records) for one in own)
        is_visible = has_asked_node or result.got not in (None, *(one.got for one in own))
        deadline = time.monotonic() + 4 * _REPORT_SECONDS_MAX  # The lease of another situation's pull keeps it open.
        while True:
            pulls = json.loads(self.nodes[machine].ask("/api/v1/pulls?limit=1000").body)["pulls"]
            records = [one for one in reversed(pulls) if one["registry"] == sites[0].name][known:]
            has_ended = bool(records) and all(one["state"] != "running" for one in records)
            if has_ended or not is_visible or time.monotonic() > deadline:
                break
            time.sleep(0.5)
        images = {f"{site.role} {place}": one for site in sites for place, one in enumerate(site.versions, 1)}
        size = len(images[result.got].blobs[images[result.got].layers[0]]) if result.got else None
        is_first = not any(one.traffic.direct_layers or one.traffic.layer_bytes_to_nodes for _, one in earlier)
        faults = faults_of(records, result.traffic, size, is_visible=is_visible, is_first_download=is_first)
        return replace(result, records=records, record_faults=list(faults))

    def _reported(self, machine: str, registry: str, expected: int) -> int:
        """The bytes of a registry that a node counts as bypassed. It may need a moment to reach `expected`."""
        deadline = time.monotonic() + _REPORT_SECONDS_MAX
        while True:
            count = int(self.nodes[machine].metric("peerd_registry_bypassed_bytes_total", registry=registry))
            if count >= expected or time.monotonic() > deadline:
                return count
            time.sleep(0.2)

    def _pull(self, step: Pull, sites: list[Site], *, with_peerd: bool) -> tuple[str | None, str]:
        name, peerd = sites[0].name, step.peerd if with_peerd else "not installed"
        source = self.folder / ("before" if peerd == "not installed" else f"written-{step.machine}")
        in_use = self.folder / f"in-use-{step.machine}" / name
        shutil.rmtree(in_use, ignore_errors=True)
        if entry := next((one for one in (source / name, source / "_default") if one.exists()), None):
            shutil.copytree(entry, in_use)
        if peerd == "restarts":  # Nothing listens at that port.
            (in_use / "hosts.toml").write_text((in_use / "hosts.toml").read_text().replace(":61000", ":9"))
        first = sites[0].versions[0].manifest
        reference = {"tag": "app:v1", "digest": f"app@{first}", "wrong size": "wrong:v1"}[step.what]
        login = (USER, PASSWORDS[step.password]) if step.password else ()
        containerd, image = self.containerds[step.machine], f"{name}/team/{reference}"
        try:
            if step.is_cancelled:
                _cancel_pull(containerd, sites[0], image, login)
                return None, "cancelled"
            config = pull_image(containerd.socket, image, *login)
        except grpc.RpcError as error:
            return None, str(error.details())
        images = ((f"{site.role} {number}", one) for site in sites for number, one in enumerate(site.versions, 1))
        return next(label for label, image in images if str(image.config) == config), ""

    def _download(self, step: Pull, sites: list[Site], *, with_peerd: bool) -> tuple[str | None, str]:
        (site,) = sites
        url, body = f"{site.url()}/file", self.folder / f"{site.name}.body"
        options = _CURL.get(step.what, ["--header", f"If-None-Match: {etag_of(site.versions[0])}"])
        if step.password and site.server.login == "signature":
            url += f"?sv=2024-08-04&sig={PASSWORDS[step.password]}"
        elif step.password:
            options = [*options, "--user", f"{USER}:{PASSWORDS[step.password]}"]
        command = ["curl", "--silent", "--show-error", "--location", "--max-time", "60", "--output", body, *options]
        command += ["--write-out", "%{http_code}", f"http://127.0.0.1:5000/blobs/{url}" if with_peerd else url]
        body.write_bytes(b"")
        curl = subprocess.run(self.hosts[step.machine].command(*command), capture_output=True, text=True, check=False)
        data = body.read_bytes()
        if curl.returncode or int(curl.stdout) >= 400:
            return None, curl.stderr if curl.returncode else f"{curl.stdout} {data.decode(errors='replace')}"
        if step.what == "head":
            size = re.findall(rb"(?i)content-length: (\d+)", data)[-1]
            return f"{curl.stdout} size {int(size)}", ""
        places = [
            f"version {number} from {one.find(data)}" for number, one in enumerate(site.versions, 1) if data in one
        ]
        return f"{curl.stdout} {len(data)} bytes of {places}", ""


def _cancel_pull(containerd: Containerd, site: Site, image: str, login: Sequence[str]) -> None:
    """Begin a pull, and cancel it within its layer. Raises grpc.RpcError if it fails before."""
    layer = str(site.versions[0].layers[0])

    def stored_bytes() -> int:
        with suppress(FileNotFoundError):
            for ref in containerd.content_dir.glob("ingest/*/ref"):
                with suppress(FileNotFoundError):  # Of another situation.
                    if ref.read_text().endswith(layer):
                        return ref.with_name("data").stat().st_size
        return 0

    site.hold = threading.Event()
    try:
        with pulling_image(containerd.socket, image, *login) as call:
            wait_until(lambda: call.done() or stored_bytes() >= _STORED_BYTES, seconds=_REPORT_SECONDS_MAX * 4)
            if call.done():
                call.result()
    finally:
        site.hold.set()
        site.hold = None
    # containerd collects what the pull has left before a kubelet's next attempt.
    containerd.ctr("leases", "create", "--id", site.name)
    containerd.ctr("leases", "delete", "--sync", site.name)


@contextmanager
def running_machines(folder: Path, situations: Sequence[Situation], peerd: Path | None) -> Iterator[Machines]:
    """Run machines that are prepared for `situations` within this block. `peerd` replaces this checkout's program."""
    installed("curl", "curl")
    with ExitStack() as stack:
        net = stack.enter_context(network())
        servers = net.host(100)
        internet = stack.enter_context(running_internet(folder, servers))
        (folder / "resolv.conf").write_text(f"nameserver {servers.address}\n")
        (folder / "before").mkdir()
        pulls = [one for one in situations if not one.is_file]
        for one in pulls:
            for with_peerd in (False, True):
                _write_mirror_file(folder / "before", one, internet, with_peerd=with_peerd)
        listed = [_name(one, "origin", with_peerd=True) for one in pulls if one.is_listed]
        hosts, containerds, own = {}, {}, {}
        for number, (name, runtime) in enumerate(MACHINES.items(), start=1):
            host = HostWithNames(**vars(net.host(number)), resolv_conf=folder / "resolv.conf", ca=internet.public_ca)
            programs = containerd_1() if runtime.release == 1 else containerd_2()
            containerd = Containerd(host, folder / f"in-use-{name}", programs=programs, images=_config(runtime, pulls))
            stack.callback(containerd.close)
            config = containerd.config_without_files()
            containerd.start()
            shutil.copytree(folder / "before", folder / f"written-{name}")
            hosts[name], containerds[name] = host, containerd
            own[name] = [
                *("--hosts-dir", str(folder / f"written-{name}")),
                *("--containerd-socket", str(containerd.socket), "--containerd-config", str(config)),
                *(("--containerd-content-dir", str(containerd.content_dir)) if runtime.has_files else ()),
            ]
        options = [*_OPTIONS, *(word for name in listed for word in ("--hosts", name))]
        nodes = stack.enter_context(running_hosted_nodes(folder, hosts, *options, own=own, program=peerd))
        for name in MACHINES:
            (folder / f"in-use-{name}").mkdir(exist_ok=True)
            for ca in (folder / f"written-{name}").glob("peerd-*.pem"):
                shutil.copy(ca, folder / f"in-use-{name}")
        yield Machines(folder, internet, hosts, containerds, nodes, stack.enter_context(running_clock(nodes["a"])))


def _name(situation: Situation, role: str, *, with_peerd: bool) -> str:
    return f"{'with' if with_peerd else 'without'}{situation.seed}-{role}.{DOMAIN}"


def _sites(situation: Situation, *, with_peerd: bool) -> list[Site]:
    """The origin, and its mirrors."""

    def versions(name: str) -> list:
        seeds = [f"{name}-{number}" for number in (1, 2)]
        if situation.is_file:
            return [made.content(seed, CONTENT_BYTES) for seed in seeds]
        return [build_image(seed=seed, layers=1, layer_size=content_bytes(situation)) for seed in seeds]

    name = _name(situation, "origin", with_peerd=with_peerd)
    origin = Site(name, "origin", situation.origin, versions(name), Traffic())
    broken = []
    for status in situation.broken_mirrors:
        role, fault = f"broken{status}", Change("fault", status=status) if status else Change("refuses")
        name = _name(situation, role, with_peerd=with_peerd)
        broken.append(Site(name, role, Server(), [], Traffic(), changes=[fault]))
    if (mirror := situation.mirror) is None:
        return [origin, *broken]
    name = _name(situation, "mirror", with_peerd=with_peerd)
    has = {"same": origin.versions, "patched": versions(name), "nothing": []}[mirror.has]
    prefix = PREFIX if mirror.overrides_path else ""
    return [origin, *broken, Site(name, "mirror", mirror.server, has, Traffic(), prefix, mirror.needs_header)]


def _write_mirror_file(root: Path, situation: Situation, internet: Internet, *, with_peerd: bool) -> None:
    """Write what the registry's folder has before peerd is installed, if it needs one."""

    def tls(server: Server) -> str:
        ca = f'ca = "{internet.company_ca}"\n' if server.tls in ("company", "client") else ""
        return ca + (f'client = "{internet.client_certificate}"\n' if server.tls == "client" else "")

    name, mirror = _name(situation, "origin", with_peerd=with_peerd), situation.mirror
    has_hosts = mirror is not None or situation.broken_mirrors
    if not has_hosts and not tls(situation.origin):
        return
    (folder := root / name).mkdir()
    if not has_hosts:
        shutil.copy(internet.company_ca, folder / "ca.crt")
        if situation.origin.tls == "client":
            shutil.copy(internet.client_certificate, folder / "client.cert")
        return
    server = f'server = "https://{name}"\n{tls(situation.origin)}'
    broken = [_name(situation, f"broken{status}", with_peerd=with_peerd) for status in situation.broken_mirrors]
    hosts = [f'[host."https://{one}"]\n{tls(situation.origin)}' for one in broken]
    if mirror is not None:
        url = f"https://{_name(situation, 'mirror', with_peerd=with_peerd)}{f'/v2{PREFIX}' * mirror.overrides_path}"
        keys = tls(mirror.server) + "override_path = true\n" * mirror.overrides_path
        keys += f'header = {{ {HEADER[0]} = "{HEADER[1]}" }}\n' * mirror.needs_header
        if mirror.is_server:
            server = f'server = "{url}"\n{keys}'
        if mirror.is_second:
            hosts.append(f'[host."https://{name}"]\n{tls(situation.origin)}')
        capabilities = ["pull", "resolve"] if mirror.resolves else ["pull"]
        hosts.append(f'[host."{url}"]\ncapabilities = {capabilities}\n{keys}')
    (folder / "hosts.toml").write_text("\n".join([server, *hosts]))


def _config(runtime: Runtime, situations: Sequence[Situation]) -> str:
    """The settings of a containerd for pulls."""
    if not runtime.discards:
        parts = '[plugins."io.containerd.transfer.v1.local"]\nconcurrent_layer_fetch_buffer = 30000\n'
        return parts if runtime.release == 2 else ""
    plugin = "io.containerd.grpc.v1.cri" if runtime.release == 1 else "io.containerd.cri.v1.images"
    return "discard_unpacked_layers = true\n" + "".join(
        f'[plugins."{plugin}".registry.configs."{_name(one, role, with_peerd=with_peerd)}".auth]\n'
        f'username = "{USER}"\npassword = "{PASSWORDS["right"]}"\n'
        for one in situations
        if one.has_configured_password
        for role in ("origin", "mirror")
        for with_peerd in (False, True)
    )
