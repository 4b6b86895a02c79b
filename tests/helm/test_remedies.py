"""Applies the values that nodes and Helm's notes advise, to a released chart and under parent charts."""

import shutil
from collections.abc import Iterator, Sequence
from copy import deepcopy
from pathlib import Path

import pytest
import yaml

from app.cli.findings import show_report
from app.doctor import bypass_causes
from app.doctor.finding import Finding
from app.doctor.helm_advice import HelmRelease
from app.doctor.report import report_of
from app.errors import UpstreamForbidden
from app.settings import load_settings
from tests.helm.api_server import ADMINISTRATOR, ApiServer
from tests.helm.chart import CHART, Document, Values, containers, environment, helm, peerd_of, serve_of, template

IMAGE = f"registry.test/team/peerd:1.2.3@sha256:{'0' * 64}"
OWN_VALUES = {
    "hosts": ["docker.io", "http://plain.test:5000"],
    "upstream": {"allow": ["*.corp.test"], "tagTTL": "1m"},
    # Without a cluster, the chart would make new keys each time.
    "tls": {"existingSecret": "my-ca"},
    "serf": {"existingSecret": "my-serf"},
}
# The key of each subchart, from the outside in. `peerd-chart` is the name of a release on Docker Hub.
LAYOUTS = {"released": (), "parent": ("peerd-chart",), "alias": ("cache",), "two parents": ("charts", "cache")}


class Installation:
    """A chart that is peerd's or contains it, and the files of values that its administrator has."""

    def __init__(self, folder: Path, chart: Path, keys: Sequence[str], values: Values) -> None:
        self._folder = folder
        self._arguments: list[str | Path] = [chart]
        for key in reversed([*keys, "peerd"]):
            values = {key: values}
        self.set(yaml.safe_dump(values))

    def set(self, text: str) -> None:
        file = self._folder / f"values-{len(self._arguments)}.yaml"
        file.write_text(text)
        self._arguments += ["--values", file]

    def objects(self) -> list[Document]:
        chart, *arguments = self._arguments
        objects = template(Path(chart), *arguments)
        del peerd_of(objects)["metadata"]["annotations"]["checksum/configuration"]  # It follows from the rest.
        return objects

    def notes(self, api: ApiServer) -> str:
        cluster = ("--kubeconfig", api.kubeconfig(self._folder / "kubeconfig", ADMINISTRATOR))
        run = helm("install", "peerd", *self._arguments, *cluster, "--dry-run=client", "--render-subchart-notes")
        assert run.returncode == 0, run.stderr
        return run.stdout.partition("\nNOTES:\n")[2]


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The chart as scripts/release.sh packages it: with the name of its repository, and its image as the default."""
    folder = tmp_path_factory.mktemp("release")
    source = shutil.copytree(CHART, folder / "source")
    for name, line, new_line in (
        ("Chart.yaml", "name: peerd\n", "name: peerd-chart\n"),
        ("values.yaml", "ref: peerd:local\n", f"ref: {IMAGE}\n"),
    ):
        (source / name).write_text((source / name).read_text().replace(line, new_line))
    helm("package", source, "--destination", folder).check_returncode()
    (found,) = folder.glob("*.tgz")
    return found


def within_parents(folder: Path, chart: Path, keys: Sequence[str]) -> Path:
    """The outermost chart. Each parent has an object of its own."""
    name = "peerd-chart"
    for depth, key in enumerate(reversed(keys)):
        parent = folder / f"parent-{depth}"
        dependency = {"name": name, "version": "*"} | ({} if key == name else {"alias": key})
        name = parent.name
        for file, document in {
            "Chart.yaml": {"apiVersion": "v2", "name": name, "version": "1.0.0", "dependencies": [dependency]},
            "templates/own.yaml": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}},
        }.items():
            (parent / file).parent.mkdir(parents=True, exist_ok=True)
            (parent / file).write_text(yaml.safe_dump(document))
        (parent / "charts").mkdir()
        (shutil.copytree if chart.is_dir() else shutil.copy)(chart, parent / "charts" / chart.name)
        chart = parent
    return chart


def printed_remedy(objects: list[Document], capsys: pytest.CaptureFixture[str]) -> str:
    """What `peerd status` prints in the pod, after a pull from other.test and a lazy read from store.test."""
    environ = environment(objects)
    settings = load_settings({}, {name: environ.get(name, "") for name in ("PEERD_HOSTS", "PEERD_UPSTREAM_ALLOW")})
    found = (
        bypass_causes.of_name("other.test", settings.hosts),
        bypass_causes.of_redirect("store.test", UpstreamForbidden("private", reason="address")),
    )
    findings = [Finding("host", one.verdict, one.why, one.advice, addition=one.addition) for one in found if one]
    show_report(report_of({"node": findings}, {}, settings, HelmRelease.of(environ)), names_nodes=False)
    return capsys.readouterr().out.partition("To apply this advice, set:\n")[2]


def with_options(objects: list[Document], **options: str) -> list[Document]:
    """The same objects with other values of these variables, wherever a container has them."""
    objects = deepcopy(objects)
    for variable in variables(objects):
        if variable["name"] in options:
            variable["value"] = options[variable["name"]]
    return objects


def variables(objects: list[Document]) -> Iterator[Document]:
    for container in containers(peerd_of(objects)["spec"]["template"]["spec"]):
        yield from container.get("env", [])


@pytest.mark.parametrize("keys", LAYOUTS.values(), ids=LAYOUTS)
def test_remedy_changes_only_its_lists(
    keys: Sequence[str], package: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    installation = Installation(tmp_path, within_parents(tmp_path, package, keys), keys, OWN_VALUES)
    before = installation.objects()
    assert serve_of(before)["image"] == IMAGE
    assert sum(one["metadata"]["name"].startswith("parent-") for one in before) == len(keys)
    installation.set(printed_remedy(before, capsys))
    assert installation.objects() == with_options(
        before,
        PEERD_HOSTS="docker.io http://plain.test:5000 other.test",
        PEERD_UPSTREAM_ALLOW="*.corp.test store.test",
    )


def test_remedy_keeps_registries_that_the_chart_does_not_configure(
    package: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    installation = Installation(tmp_path, package, (), OWN_VALUES | {"configureMirrors": False})
    before = installation.objects()
    installation.set(printed_remedy(before, capsys))
    allowed = "*.corp.test docker.io plain.test:5000 store.test"
    assert installation.objects() == with_options(before, PEERD_UPSTREAM_ALLOW=allowed)


@pytest.mark.parametrize("keys", [LAYOUTS["released"], LAYOUTS["alias"]], ids=["released", "alias"])
def test_notes_advise_values_that_end_their_warnings(
    keys: Sequence[str], package: Path, api: ApiServer, tmp_path: Path
) -> None:
    values = OWN_VALUES | {"priorityClassName": "", "addresses": {"serf": "[::]:7946"}}
    installation = Installation(tmp_path, within_parents(tmp_path, package, keys), keys, values)
    first_line = f"{[*keys, 'peerd'][0]}:\n"
    notes = installation.notes(api)
    assert "helm upgrade" not in notes
    advice = [paragraph for paragraph in notes.split("\n\n") if paragraph.startswith(first_line)]
    assert len(advice) == 2
    for text in advice:
        installation.set(text)
    assert f"\n{first_line}" not in installation.notes(api)
    after = installation.objects()
    options = environment(after)
    assert peerd_of(after)["spec"]["template"]["spec"]["priorityClassName"] == "system-node-critical"
    assert options["PEERD_SERF_BIND"] == "[::]:5003"
    assert serve_of(after)["image"] == IMAGE
