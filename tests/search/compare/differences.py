"""Finds the differences between the two sides of a situation, and tells which are intended. Pure.

`INTENDED` has the rows of the table in docs/differences.md. A rule must be as narrow as its row: all that it covers can
go wrong unnoticed.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from tests.search.compare.allowances import allowed_for_pull
from tests.search.compare.machines import CONTENT_BYTES, Result
from tests.search.compare.situations import MACHINES, Change, Pull, Server, Situation

Aspect = Literal["outcome", "cause", "hosts", "logins", "sharing", "counting", "cost", "report", "record"]

_CAUSES = {
    "denied": r"\b40[13]\b|access denied|authorization failed",
    "missing": r"\b404\b|not found",
    "policy": r"\b412\b",
    "limit": r"\b429\b",
    "failure": r"\b50[03]\b",
    "certificate": r"certificate",
    "name": r"no such host|DNS has no address|not resolve host",
    "connection": r"connection refused|failed to connect",
    "size": r"unexpected commit size|short read|size validation|unexpected EOF|bytes in all|which has \d+",
}


def causes(error: str) -> set[str]:
    """What an error's text says."""
    return {cause for cause, pattern in _CAUSES.items() if re.search(pattern, error, re.IGNORECASE)}


@dataclass(frozen=True)
class Difference:
    """One aspect in which the pull at place `number` of the history differs. Results are by place."""

    situation: Situation
    number: int
    aspect: Aspect
    all_without: Mapping[int, Result]
    all_with: Mapping[int, Result]

    @property
    def pull(self) -> Pull:
        return self.situation.history[self.number]

    @property
    def without(self) -> Result:
        return self.all_without[self.number]

    @property
    def with_peerd(self) -> Result:
        return self.all_with[self.number]

    @property
    def changes(self) -> list[Change]:
        return self.situation.changes_before(self.number)

    @property
    def servers(self) -> list[Server]:
        return self.situation.servers

    @property
    def earlier(self) -> list[Pull]:
        """The earlier pulls that got the same content as this one with peerd."""
        got = self.with_peerd.got
        return [
            self.situation.history[number]
            for number, result in self.all_with.items()
            if number < self.number and result.got and got and (self.situation.is_file or result.got == got)
        ]

    @property
    def depends_on_speed(self) -> bool:
        """Whether a busy machine can cause this difference.

        Nodes use upstream if peers are slow. If upstream is slow, they repeat requests, and serve stale tags.
        """
        is_stale_tag = _is_served_anyway(self) and self.changes[-1:] == [Change("deleted")]
        is_repeated_login = self.aspect == "logins" and self.without.traffic.failed_logins > 0
        return self.aspect in ("sharing", "cost") or is_stale_tag or is_repeated_login

    def __str__(self) -> str:
        lines = [f"{self.aspect} of step {self.number}"]
        if self.aspect == "cost":
            lines.append(f"  allowed: {allowed_for_pull(self.situation, self.number, self.without)}")
        for side, result in (("without peerd", self.without), ("with peerd", self.with_peerd)):
            traffic = result.traffic
            lines.append(f"  {side}: {result.got or result.error}")
            lines.append(f"    {traffic.failed_logins} failed logins, {traffic.cost}")
            lines.append(f"    {result.bypassed_bytes} bytes bypassed the node, which reports {result.reported_bytes}")
            lines += [f"    wrong record: {fault}: {result.records}" for fault in result.record_faults]
            lines += [f"    {count} x {line}" for line, count in Counter(traffic.log).items()]
        return "\n".join(lines)


def differences(
    situation: Situation, without: Mapping[int, Result], with_peerd: Mapping[int, Result]
) -> Iterator[Difference]:
    """All differences, until the machines of the two sides have different images."""
    hosts = {host for result in without.values() for host in result.traffic.hosts}
    for number, direct in without.items():
        through = with_peerd[number]
        named, expected = causes(through.error), causes(direct.error)
        differs: dict[Aspect, bool] = {
            "outcome": direct.got != through.got,
            "cause": not (direct.got or through.got) and (not expected <= named or "missing" in named - expected),
            "hosts": direct.got == through.got and not through.traffic.hosts <= hosts,
            "logins": through.traffic.failed_logins > direct.traffic.failed_logins,
            "sharing": through.traffic.cost.sent_bytes >= CONTENT_BYTES // 4,
            "counting": bool(through.got) and through.traffic.manifests == 0 < direct.traffic.manifests,
            "cost": bool(through.traffic.cost.beyond(allowed_for_pull(situation, number, direct))),
            "report": any(one.reported_bytes != one.bypassed_bytes for one in (direct, through)),
            "record": bool(direct.record_faults or through.record_faults),
        }
        for aspect in filter(differs.get, differs):
            difference = Difference(situation, number, aspect, without, with_peerd)
            if aspect != "sharing" or _could_be_shared(difference):
                yield difference
        if differs["outcome"] and not situation.is_file:
            return


def _could_be_shared(one: Difference) -> bool:
    """Whether a machine had all the bytes, or its node got them for a cancelled pull."""
    if one.situation.is_file:
        is_moved = any(change.kind == "moved" for change in one.changes)
        return not is_moved and any(pull.what == "file" for pull in one.earlier)
    was_cancelled = one.number > 0 and 0 in one.all_with and one.all_with[0].error == "cancelled"
    if was_cancelled and one.with_peerd.got == "origin 1":
        return True
    return any(pull.peerd == "runs" or not MACHINES[pull.machine].discards for pull in one.earlier)


def _is_served_anyway(one: Difference) -> bool:
    """Whether only peerd has served content, which a machine had got before."""
    return one.aspect == "outcome" and one.without.got is None and bool(one.earlier)


def _was_public(one: Difference) -> bool:
    """Whether a server gave what peerd has served, or tried to serve, to anonymous clients."""
    mirror, got = one.situation.mirror, one.with_peerd.got or ""
    at_mirror = mirror is not None and not mirror.server.is_private and mirror.has != "nothing"
    if mirror is not None and got.startswith("mirror"):
        return at_mirror
    return not one.situation.origin.is_private or (at_mirror and (not got or mirror.has == "same"))


def _is_down(one: Difference) -> bool:
    is_missing = any(c.kind == "deleted" or c.status == 404 for c in one.changes)
    is_untrusted = one.situation.mirror is not None and any(server.tls == "unknown" for server in one.servers)
    if is_missing and (is_untrusted or not {0, 429, 500, 502, 503}.isdisjoint(one.situation.broken_mirrors)):
        return True
    return any(c.kind in ("refuses", "no name") or c.status in (429, 500, 503) for c in one.changes)


def _outage(one: Difference) -> bool:
    if one.aspect == "hosts" and (mirror := one.situation.mirror) is not None and not mirror.resolves:
        further = one.with_peerd.traffic.hosts - one.without.traffic.hosts
        return _is_down(one) and all(host.startswith("mirror") for host in further)
    is_limited = any(line.startswith("peerd ") and line.endswith(" 429") for line in one.with_peerd.traffic.log)
    is_allowed = _was_public(one) or one.pull.password == "right"
    return _is_served_anyway(one) and (_is_down(one) or is_limited) and is_allowed


def _logs_in_for_stale_tag(one: Difference) -> bool:
    """The node has asked a mirror for the stale tag's digest, which containerd never got."""
    mirror, logins = one.situation.mirror, one.with_peerd.traffic.failed_logins - one.without.traffic.failed_logins
    is_only_asked_by_node = "mirror-auth" in one.with_peerd.traffic.hosts - one.without.traffic.hosts
    is_for_digests = mirror is not None and not mirror.resolves
    return one.aspect == "logins" and logins == 1 and is_for_digests and is_only_asked_by_node and _is_down(one)


def _no_secret_in_outage(one: Difference) -> bool:
    logins = {server.login for server in one.servers if server.is_private}
    named = causes(one.with_peerd.error)
    names_login = bool(logins) and (named == {"denied"} or (named == {"missing"} and "basic" in logins))
    return one.aspect == "cause" and names_login and one.pull.password is None and _is_down(one)


def _fails_only_by_digest(one: Difference) -> bool:
    statuses = {change.status for change in one.changes if change.step == "manifest"}
    is_cached = not one.with_peerd.traffic.manifests
    fails = bool(statuses if _was_public(one) or is_cached else statuses - {401, 403, 412})
    is_pulled = one.aspect == "outcome" and one.without.got is None and one.pull.what == "tag"
    return is_pulled and fails and (_was_public(one) or one.pull.password == "right")


def _confirms_layer(one: Difference) -> bool:
    """A host that containerd has asked too redirects the node's request for one byte of a layer to its store."""
    direct, through = one.without.traffic, one.with_peerd.traffic
    stores = {f"{host}-store" for host in direct.hosts}
    is_unseen = any(pull.peerd != "runs" and MACHINES[pull.machine].discards for pull in one.earlier)
    return (
        one.aspect == "hosts" and is_unseen and through.hosts <= direct.hosts | stores and not through.cost.sent_bytes
    )


def _failed_logins(one: Difference) -> bool:
    """containerd has five tries for a request. More of them are logins if the node has got the 429s."""
    direct = one.without.traffic
    tries = direct.failed_logins and direct.failed_logins + sum(line.endswith(" 429") for line in direct.log)
    hosts = 3 if one.pull.what == "digest" else 2  # The node, the registry, and for a digest also `server`.
    return one.aspect == "logins" and one.with_peerd.traffic.failed_logins <= hosts * tries


def _public_mirror(one: Difference) -> bool:
    """containerd has asked the mirror too, and only its failed login has kept it from the mirror's store."""
    further = one.with_peerd.traffic.hosts - one.without.traffic.hosts
    has_failed = one.pull.password == "wrong" and "mirror-auth" in one.without.traffic.hosts
    return one.aspect == "hosts" and has_failed and further == {"mirror-store"} and not one.servers[0].is_private


def _configured_password(one: Difference) -> bool:
    reads_denied = one.aspect == "cause" and "denied" in causes(one.with_peerd.error)
    return one.situation.has_configured_password and (one.aspect == "sharing" or reads_denied)


def _stops_at_mirror(one: Difference) -> bool:
    if (mirror := one.situation.mirror) is None or one.aspect != "sharing":
        return False
    if mirror.is_second:
        origin = one.situation.origin
        stops = origin.is_private or origin.tls == "unknown" or _is_closed(one) or mirror.needs_header
        return stops and "mirror" in one.without.traffic.hosts
    from_origin = "origin" in one.without.traffic.hosts
    return mirror.needs_header or (from_origin and (mirror.server.is_private or _mirror_refuses(one)))


def _is_closed(one: Difference) -> bool:
    return any(
        c.kind == "closed" or c.status == 401 or (c.step == "token" and c.status in (403, 404)) for c in one.changes
    )


def _mirror_refuses(one: Difference) -> bool:
    """Whether the node stops at the mirror, although containerd goes on."""
    mirror, changes = one.servers[0], [change for change in one.changes if change.at != "origin"]
    is_closed = any(change.kind == "closed" or change.status == 401 for change in changes)
    gives_no_token = mirror.login == "token" and any(c.step == "token" and c.status == 403 for c in changes)
    return is_closed or gives_no_token or mirror.tls == "unknown"


def _several_hosts(one: Difference) -> bool:
    """Each host has failed in another way. The node names one of these, and containerd another."""
    named = causes(one.with_peerd.error) - {"missing"}
    is_of_node = "127.5.0.1" in one.with_peerd.error
    lacks_password = any(server.is_private for server in one.servers) and one.pull.password != "right"
    is_of_registry = named == {"denied"} and (
        lacks_password or _is_closed(one) or one.without.traffic.failed_logins > 0
    )
    has_mirrors = one.situation.mirror is not None or bool(one.situation.broken_mirrors)
    has_404 = any(line.endswith(" 404") for line in one.without.traffic.log[-1:])
    has_404 = has_404 or any(change.status == 404 for change in one.changes)
    is_missing = causes(one.with_peerd.error) == {"missing"} and has_404
    return one.aspect == "cause" and has_mirrors and (is_missing or (bool(named) and (is_of_node or is_of_registry)))


def _fails_later(one: Difference) -> bool:
    """Only peerd has got past the manifest, as another row allows, and the error is the true one for a blob."""

    def reached_blobs(result: Result) -> bool:
        return any(" GET " in line and "/blobs/" in line for line in result.traffic.log)

    is_allowed = _was_public(one) or one.pull.password == "right"
    is_hidden = _is_down(one) or one.pull.what == "digest" or any(c.step in ("token", "manifest") for c in one.changes)
    if not (is_allowed and is_hidden) or reached_blobs(one.without) or not reached_blobs(one.with_peerd):
        return False
    if one.aspect == "logins":
        return one.with_peerd.traffic.failed_logins <= 4 * one.without.traffic.failed_logins
    responses = " ".join(line for line in one.with_peerd.traffic.log if "/manifests/" not in line)
    true_causes = causes(responses) | ({"size"} if one.pull.what == "wrong size" else set())
    return one.aspect in ("cause", "hosts") and bool(causes(one.with_peerd.error) & true_causes)


def _remembered_certificate(one: Difference) -> bool:
    is_untrusted = any(server.tls == "unknown" for server in one.servers)
    return one.aspect == "cause" and is_untrusted and bool(one.changes) and "is not trusted" in one.with_peerd.error


def _cached_layer(one: Difference) -> bool:
    """The registry still gives this client the manifest, and has since begun to refuse only the layer."""
    is_allowed = _was_public(one) or one.pull.password == "right"
    is_only_layer = bool(one.changes) and all(change.step == "bytes" for change in one.changes)
    return _is_served_anyway(one) and not one.situation.is_file and is_allowed and is_only_layer


def _node_is_down(one: Difference) -> bool:
    return one.aspect == "cause" and one.pull.peerd == "restarts" and "127.5.0.1" in one.with_peerd.error


def _saw_only_the_limit(one: Difference) -> bool:
    """The node pauses after a 429, while containerd's own retries get further."""
    statuses = {line.split()[-1] for line in one.with_peerd.traffic.log if line.startswith("peerd ")}
    return one.aspect == "cause" and statuses == {"429"} and "limit" in causes(one.with_peerd.error)


def _error_of_file(one: Difference) -> bool:
    """The response to a GET names the cause in its body."""
    is_passed_on = one.without.error[:3] in ("401", "403", "404")
    is_gateway_error = one.with_peerd.error[:3] in ("502", "503")
    return one.aspect == "cause" and one.pull.what == "head" and is_gateway_error and not is_passed_on


def _no_validator(one: Difference) -> bool:
    return one.aspect == "sharing" and one.situation.is_file and not one.situation.origin.has_etags


def _no_ranges(one: Difference) -> bool:
    statuses = (one.without.got or "")[:3], (one.with_peerd.got or "")[:3]
    return one.aspect == "outcome" and not one.situation.origin.has_ranges and statuses == ("200", "206")


INTENDED: dict[str, Callable[[Difference], bool] | None] = {
    "Recent changes": lambda one: _remembered_certificate(one) or _cached_layer(one),
    "Outages": lambda one: _outage(one) or _logs_in_for_stale_tag(one),
    "No pull secret during an outage": _no_secret_in_outage,
    "Kept images that are deleted": None,
    "A manifest that fails only by its digest": _fails_only_by_digest,
    "A registry that redirects to another registry": None,
    "Links that work once": None,
    "A file with only `server`": None,
    "Pulls that the registry does not count": lambda one: one.aspect == "counting",
    "Replicas that pull at once": None,
    "Requests after a pull": _confirms_layer,
    "Failed logins": _failed_logins,
    "A public mirror that rejects a password": _public_mirror,
    "Passwords in containerd's configuration": _configured_password,
    "Mirrors that prevent sharing": _stops_at_mirror,
    "Pulls that fail later": _fails_later,
    "Errors of several hosts": _several_hosts,
    "Errors while peerd is down": _node_is_down,
    "Errors that peerd does not see": _saw_only_the_limit,
    "Errors of files": _error_of_file,
    "Files without a validator": _no_validator,
    "Files without a marked end": None,
    "Headers": None,
    "A header that changes with each request": None,
    "Servers without ranges": _no_ranges,
    "Files that change during a download": None,  # See changing/rules.py.
}
"""The rule of each row; None if no situation leads to it."""


def row_of(difference: Difference) -> str | None:
    """The row that explains a difference, if there is one."""
    return next((name for name, rule in INTENDED.items() if rule is not None and rule(difference)), None)
