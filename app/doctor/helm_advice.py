"""Rewords advice so that it names Helm values if peerd was installed with the chart, and otherwise its options.

This module does no I/O.
"""

import math
import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

import yaml

from app.doctor.finding import Addition, Finding
from app.settings import Settings
from app.settings.helm import HELM_VALUES
from app.settings.loading import option_of

_LISTS = ("hosts", "upstream_allow")
"""The list-valued options that a report may advise the operator to extend."""

# Commands in backticks are matched as a whole, so that their options are not replaced with Helm values.
_COMMAND_OR_OPTION = re.compile(r"`[^`]*`|(?<![\w/-])--([a-z][a-z-]*)")

# Under the chart, the pod's init container runs this command, because the main container may not write everywhere.
_INSTALL = re.compile(r"run `peerd hosts install[^`]*` with peerd's options")
_RESTART = "restart peerd's pod on this node"


@dataclass(frozen=True, slots=True)
class HelmRelease:
    """The Helm release that a node belongs to.

    Attributes:
        values_path: where peerd's settings are nested in the release's values: `("peerd",)`, or `("infra", "peerd")` if
            peerd's chart is a subchart named `infra`.
        image: peerd's own image, if it is known.
    """

    name: str
    namespace: str
    values_path: tuple[str, ...]
    image: str | None = None

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> Self | None:
        """Return the release that the chart names in the pod's environment, or None if peerd runs without the chart."""
        match environ:
            case {"HELM_RELEASE_NAME": name, "HELM_RELEASE_NAMESPACE": namespace, "HELM_VALUES_PATH": path}:
                return cls(name, namespace, tuple(path.split("/")), environ.get("POD_IMAGE"))
        return None


def worded(finding: Finding, release: HelmRelease | None) -> Finding:
    """Return the finding, reworded for an installation with Helm.

    An option such as `--cache-size` becomes `peerd.cache.size`, and the advice to run `peerd hosts install` becomes the
    advice to restart the pod. If `release` is None, return the finding unchanged.
    """
    if release is None:
        return finding
    advice = finding.advice and _COMMAND_OR_OPTION.sub(_helm_value, _INSTALL.sub(_RESTART, finding.advice))
    return replace(finding, seen=_COMMAND_OR_OPTION.sub(_helm_value, finding.seen), advice=advice)


def _helm_value(found: re.Match[str]) -> str:
    value = HELM_VALUES.get((found[1] or "").replace("-", "_"))
    return f"peerd.{value}" if value else found[0]


def remedy(additions: Iterable[Addition], settings: Settings, release: HelmRelease | None) -> str | None:
    """Return the settings that apply `additions`: Helm values in YAML, or command-line options without Helm.

    Return None if there is nothing to add.

    The result is not a `helm upgrade` command, because a pod cannot know which chart was installed, or whether Flux or
    Argo CD manages the values.
    """
    lists = _extended_lists(additions, settings)
    if not lists:
        return None
    if release is None:
        return _options(lists)
    return (
        f"# Values of the release {release.name} (namespace {release.namespace}). Each list replaces the current one.\n"
        "# This widens access: all clients can reach the added hosts through peerd, even at private addresses.\n"
        + yaml.safe_dump(_values(lists, release)).rstrip()
    )


def remedy_on_one_line(additions: Iterable[Addition], settings: Settings, release: HelmRelease | None) -> str | None:
    """Return the settings of `remedy` on one line and without comments, for use in an event or a sentence."""
    lists = _extended_lists(additions, settings)
    if not lists:
        return None
    if release is None:
        return _options(lists)
    return yaml.safe_dump(_values(lists, release), default_flow_style=True, width=math.inf).rstrip()


def _extended_lists(additions: Iterable[Addition], settings: Settings) -> dict[str, list[str]]:
    """Return the new value of each list option that lacks one of the additions.

    Each list includes its current items, because setting an option replaces the whole list.
    """
    wanted = set(additions)
    lists = {}
    for option in _LISTS:
        present = [str(one) for one in getattr(settings, option)]
        if option == "hosts" and not present:
            continue  # The finding is from another node. This node has `configureMirrors: false`, and lacks the list.
        if added := sorted(one.value for one in wanted if one.option == option and one.value not in present):
            lists[option] = [*present, *added]
    return lists


def _options(lists: Mapping[str, list[str]]) -> str:
    return shlex.join(word for option, items in lists.items() for word in (option_of(option), " ".join(items)))


def _values(lists: Mapping[str, list[str]], release: HelmRelease) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for option, items in lists.items():
        *parents, name = (*release.values_path, *str(HELM_VALUES[option]).split("."))
        table = values
        for key in parents:
            table = table.setdefault(key, {})
        table[name] = items
    return values
