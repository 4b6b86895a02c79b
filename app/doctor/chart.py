"""Words advice for the way in which peerd was installed: with the Helm chart, or without. Pure."""

import json
import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Self

from app import __version__
from app.doctor.finding import Addition, Finding
from app.settings import Settings
from app.settings.helm import HELM_VALUES
from app.settings.loading import option_of

_LISTS = ("hosts", "upstream_allow")
"""The options to which a remedy may add."""

# A command in backticks needs its options.
_COMMAND_OR_OPTION = re.compile(r"`[^`]*`|(?<![\w/-])--([a-z][a-z-]*)")

# A pod's init container does this, because the node's own container may not write everywhere.
_INSTALL = re.compile(r"run `peerd hosts install[^`]*`")
_RESTART = "restart peerd's pod on this node"


@dataclass(frozen=True, slots=True)
class Release:
    """The Helm release that a node belongs to."""

    name: str
    namespace: str

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> Self | None:
        """The release that the chart names in a pod's environment; None without the chart."""
        name = environ.get("HELM_RELEASE_NAME")
        return cls(name, environ.get("HELM_RELEASE_NAMESPACE", "default")) if name else None


def worded(finding: Finding, release: Release | None) -> Finding:
    """Under the chart, the finding with Helm values in place of options, and steps that work in a pod."""
    if release is None:
        return finding
    advice = finding.advice and _COMMAND_OR_OPTION.sub(_helm_value, _INSTALL.sub(_RESTART, finding.advice))
    return replace(finding, seen=_COMMAND_OR_OPTION.sub(_helm_value, finding.seen), advice=advice)


def _helm_value(found: re.Match[str]) -> str:
    value = HELM_VALUES.get((found[1] or "").replace("-", "_"))
    return f"peerd.{value}" if value else found[0]


def remedy(additions: Iterable[Addition], settings: Settings, release: Release | None) -> str | None:
    """The command, or without the chart the options, that make all these additions; None if there are none.

    A list replaces the former one, so each is complete. The command keeps all other values. A pod cannot know where the
    chart is, so the command takes that from `CHART`, with the manual's folder as the default.
    """
    wanted = set(additions)
    lists = {}
    for option in _LISTS:
        present = [str(one) for one in getattr(settings, option)]
        if added := sorted(one.value for one in wanted if one.option == option and one.value not in present):
            lists[option] = [*present, *added]
    if not lists:
        return None
    if release is None:
        return shlex.join(word for option, values in lists.items() for word in (option_of(option), " ".join(values)))
    words = ["--version", __version__, "--namespace", release.namespace, "--reset-then-reuse-values"]
    for option, values in lists.items():
        words += ["--set-json", f"peerd.{HELM_VALUES[option]}={json.dumps(values, separators=(',', ':'))}"]
    return f'helm upgrade {shlex.quote(release.name)} "${{CHART:-./deploy/helm}}" {shlex.join(words)}'
