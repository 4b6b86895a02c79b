"""Checks that peerd would start, without starting a node. The chart runs it before an upgrade.

python3 -m app.cli.preflight [OPTION]...

The options are those of `peerd serve`. Files that they name are not read, because the upgrade itself may create them.
The variable DRY_RUN may hold a `DryRun` as JSON, whose objects the API server must accept.
"""

import importlib
import os
import socket
from collections.abc import Iterator
from typing import Any

import click
from kubernetes.utils.quantity import parse_quantity
from pydantic import BaseModel

from app.cli.commands import serve
from app.kubernetes.api import ApiServer
from app.kubernetes.events import pod_of
from app.settings.loading import SettingsError, check_without_files

Resources = dict[str, dict[str, str | float]]
"""A container's `requests` and `limits`."""


class DryRun(BaseModel):
    """The objects that an upgrade will create.

    Attributes:
        pod: a pod of the upgraded DaemonSet.
        freed_resources: those of the old pod, if it ends before the new pod is created.
        port_reservation: the Service that reserves peerd's node ports, if it is new.
    """

    pod: dict[str, Any]
    freed_resources: Resources | None = None
    port_reservation: dict[str, Any] | None = None

    @property
    def needs_more_quota(self) -> bool:
        """Whether the new pod may count for more in a quota than the old pod frees."""
        if self.freed_resources is None:
            return True
        old = _amounts(self.freed_resources)
        new = _amounts(self.pod["spec"]["containers"][0].get("resources", {}))
        return old.keys() != new.keys() or any(new[name] > old[name] for name in new)


def _amounts(resources: Resources) -> dict[tuple[str, str], Any]:
    return {
        (kind, name): parse_quantity(str(quantity))  # type: ignore[no-untyped-call]
        for kind in ("requests", "limits")
        for name, quantity in resources.get(kind, {}).items()
    }


def refusals(server: ApiServer, dry_run: DryRun) -> Iterator[str]:
    """Yield a message for each object that the API server would refuse."""
    reason = server.refusal_of("pods", dry_run.pod)
    # Quotas come last in admission, so nothing else objects to a pod that exceeds one. They still count the old pod.
    if reason and (dry_run.needs_more_quota or "exceeded quota" not in reason):
        yield (
            f"The cluster would refuse peerd's new pods: {reason}\n"
            "Change the values, such as peerd.resources, or the policy: see docs/policies.md#if-no-pod-starts"
        )
    if dry_run.port_reservation and (reason := server.refusal_of("services", dry_run.port_reservation)):
        yield (
            f"The cluster would refuse the Service that reserves peerd's node ports: {reason}\n"
            "Allow that Service, or set peerd.addresses.http to a port below 30000. If no other Service can get "
            "these ports either, set peerd.skipPortReservation=true instead: see docs/policies.md#nodeport-services"
        )


def _check_objects(dry_run: DryRun) -> None:
    try:
        server = ApiServer(os.environ, pod_of(os.environ, node_name="", host_name=socket.gethostname()))
        messages = list(refusals(server, dry_run))
    except OSError as error:
        raise click.ClickException(f"cannot ask the API server whether it accepts peerd's new pods: {error}") from error
    if messages:
        raise click.ClickException("\n".join(messages))


@click.command(params=serve.command.params)
def main(**options: Any) -> None:
    """Fail if `peerd serve` would reject these options or lacks a package, or if the cluster would refuse its pod."""
    try:
        check_without_files(options, os.environ)
    except SettingsError as error:
        raise click.ClickException(f"peerd would not start with these values:\n{error}") from error
    importlib.import_module("app.main")
    if dry_run := os.environ.get("DRY_RUN"):
        _check_objects(DryRun.model_validate_json(dry_run))


if __name__ == "__main__":
    main(prog_name="peerd serve")
