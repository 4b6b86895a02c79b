"""What a pull or a download may cost with peerd: the tables of README.md. Pure."""

from tests.search.compare.costs import Cost
from tests.search.compare.machines import Result, content_bytes
from tests.search.compare.situations import Situation
from tests.search.compare.workloads import CHUNK, File, Workload

_IN_FLIGHT_CHUNKS = 3
"""What the sockets of a workload hold of a response that the node aborts."""


def allowed_for_pull(situation: Situation, number: int, without: Result) -> Cost:
    """For the pull or small download at place `number` of a history, by all nodes together."""
    direct, servers, changes = without.traffic.cost, situation.servers, situation.changes_before(number)
    hosts = len(servers) + sum(5 if status == 429 else 1 for status in situation.broken_mirrors)
    fails = without.got is None or any(change.kind != "moved" for change in changes)
    node_is_refused = situation.has_configured_password and any(server.is_private for server in servers)
    fails, logins = fails or node_is_refused, 2 if node_is_refused else 1
    is_plain = not fails and not any(server.is_private for server in servers)
    statuses = {*situation.broken_mirrors, *(change.status for change in changes)} if fails else set()
    has_outage = bool(statuses & {429, 500, 503})
    copies = 1 if all(server.has_ranges for server in servers) else 3  # The sockets hold all of an aborted response.
    rejected = 2 if situation.history[number].what == "wrong size" else 0
    copy_bytes = content_bytes(situation) * 1.03  # With headers and config.
    return Cost(
        sent_bytes=max(direct.sent_bytes, copies * copy_bytes) + rejected * copy_bytes,
        requests=direct.requests + hosts * (6 if is_plain else 48 if has_outage else 24 if fails else 8),
        challenges=direct.challenges + len(servers) * (2 if is_plain else 20 * logins if fails else 8),
        tokens=1 if is_plain else 6 * logins,
        silence=direct.silence + (60 if 503 in statuses else 15 if fails else 8),
    )


def allowed_for_file(workload: Workload, file: File, direct: Cost, errors: int) -> Cost:
    """For all downloads of a file, which cost `direct` without peerd. Upstream has sent the node `errors` errors."""
    clients = workload.downloads.count(file) or 1
    probes = clients - 1 if file in workload.downloads else 8  # A node checks its list again and again.
    gives_way = workload.error in (429, 503) or file is workload.listed
    aborted = 8 * gives_way + clients * (file.kind == "no ranges")
    lost_chunks = errors if workload.error == "cut" and workload.room != "ample" else 0
    has_room = workload.room == "ample" and 2 * sum(one.chunks for one in workload.files) <= workload.cache_chunks
    if file.kind == "no ranges" and clients > 1 and not has_room:
        lost_chunks += clients * file.chunks
    runs = min(file.chunks, 16) if has_room else file.chunks
    return Cost(
        sent_bytes=direct.sent_bytes + probes + (aborted * _IN_FLIGHT_CHUNKS + lost_chunks) * CHUNK,
        requests=direct.requests + probes + clients * runs + errors + 2 * aborted,
        challenges=direct.challenges,
        silence=direct.silence + 3,
        standstill=direct.standstill + (32 if workload.room in ("shrinks", "vanishes") else 12),
    )
