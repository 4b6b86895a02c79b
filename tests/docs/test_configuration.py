"""Configuration files in the docs are valid."""

import configparser
import json
import shlex
import tomllib
from pathlib import Path

import yaml
from click.testing import CliRunner

from app.cli import main
from app.containerd.config import USUAL_MIRROR_FOLDER, read_config
from app.settings import Settings, load_settings
from tests.docs.markdown import ROOT, Page

CONTAINERD = Page.named("docs/containerd.md")
CONFIG_TOML, HOSTS_TOML = CONTAINERD.blocks("toml")
LAZY_LOADING = Page.named("docs/lazy-loading.md")
STARGZ_PLUGIN_TOML, STARGZ_DAEMON_TOML, SOCI_TOML = LAZY_LOADING.blocks("toml")
CHART_ADDRESS = yaml.safe_load((ROOT / "deploy/helm/values.yaml").read_text())["peerd"]["addresses"]["http"]
REGISTRIES_CONF, BUILDKITD_TOML = Page.named("docs/clients.md").blocks("toml")
# The plugin sections of containerd 1 and 2.
SECTION_1, SECTION_2 = "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"


def test_hosts_toml_matches_peerd_hosts(tmp_path: Path) -> None:
    run = CliRunner().invoke(main, ["hosts", "install", "--hosts", "docker.io", "--hosts-dir", str(tmp_path)])
    assert run.exit_code == 0, run.output
    assert tomllib.loads((tmp_path / "docker.io" / "hosts.toml").read_text()) == tomllib.loads(HOSTS_TOML)


def test_config_toml_sets_the_default_folder(tmp_path: Path) -> None:
    assert SECTION_2 in CONTAINERD.prose
    for version, text in ((2, CONFIG_TOML), (3, CONFIG_TOML.replace(SECTION_1, SECTION_2))):
        config = tmp_path / "config.toml"
        config.write_text(f"version = {version}\n{text}")
        assert read_config(config).config_path == (USUAL_MIRROR_FOLDER,)


def test_mirror_settings_of_other_clients() -> None:
    node = str(Settings.model_fields["http_addr"].default)
    (registry,) = tomllib.loads(REGISTRIES_CONF)["registry"]
    assert registry["mirror"] == [{"location": f"{node}/{registry['prefix']}", "insecure": True}]
    assert tomllib.loads(BUILDKITD_TOML)["registry"] == {
        registry["prefix"]: {"mirrors": [f"{node}/{registry['prefix']}"]},
        node: {"http": True},
    }


def test_overlaybd_uses_the_http_address() -> None:
    (block,) = LAZY_LOADING.blocks("json")
    p2p = json.loads(f"{{{block}}}")["p2pConfig"]
    assert p2p == {"enable": True, "address": f"http://{CHART_ADDRESS}/blobs"}


def test_soci_names_the_registry_in_the_path_and_is_not_insecure() -> None:
    """SOCI applies `insecure` of a mirror to the registry too (`isInsecureHost` in its fs/fs.go)."""
    ((registry, host),) = tomllib.loads(SOCI_TOML)["resolver"]["host"].items()
    assert host["mirrors"] == [{"host": f"http://{CHART_ADDRESS}/v2/{registry}"}]


def test_stargz_uses_the_same_folder_and_host_as_containerd() -> None:
    (ours,), (its,) = (tomllib.loads(text)["plugins"].values() for text in (CONFIG_TOML, STARGZ_PLUGIN_TOML))
    assert its == ours
    (mirror,) = tomllib.loads(STARGZ_DAEMON_TOML)["resolver"]["host"]["docker.io"]["mirrors"]
    assert mirror["host"] == CHART_ADDRESS
    host, *_ = tomllib.loads(HOSTS_TOML)["host"].values()
    assert mirror["header"] == {"OCI-Namespace": host["header"]["OCI-Namespace"]}


def test_systemd_unit_and_its_configuration(tmp_path: Path) -> None:
    page = Page.named("docs/platforms.md")
    (config,) = [block for block in page.blocks("yaml") if block.startswith("hosts:")]
    for name in ("serf.key", "ca.crt", "host-b.crt", "host-b.key"):
        (tmp_path / name).touch()
    file = tmp_path / "peerd.yaml"
    file.write_text(config.replace("/etc/peerd/", f"{tmp_path}/"))
    unit = configparser.ConfigParser()
    unit.optionxform = str  # type: ignore[assignment, method-assign]
    (text,) = page.blocks("ini")
    unit.read_string(text)
    program, *words = shlex.split(unit["Service"]["ExecStart"])
    assert Path(program).name == "peerd"
    assert words == ["serve", "--config", "/etc/peerd.yaml"]
    settings = load_settings({"config": file}, {})
    assert not settings.alone
    assert [one.name for one in settings.hosts] == ["docker.io", "ghcr.io"]
    assert settings.registry[0].url == yaml.safe_load(config)["registry"][0].partition("=")[2]
