"""`peerd status`: shows a node and its peers."""

import json
from datetime import UTC, datetime

import click
lazy from rich.table import Table

from app.api.models import ClusterTotals, MemberList, Report, Savings, Status, TransferList
from app.api_client import api
from app.api_client.node import NodeClient, recognise
from app.cli.findings import show_report
from app.cli.node_option import json_option, node_option
from app.cli.options import ExampleCommand
from app.cli.texts import bytes_text, name_text, names_text, new_console, new_table, seconds_text, share_text
from app.doctor.finding import counted
from app.errors import Unobtainable

_FINISHED_ROWS = 5


@click.command(
    cls=ExampleCommand,
    short_help="Show a node, its peers and its transfers.",
    examples={
        "peerd status": "show this node",
        "peerd status --cluster": "show what all nodes have saved, and their findings",
        "peerd status --json | jq .status.saved_upstream_bytes": "get one number for a script",
    },
)
@click.option("--cluster", "--all-nodes", is_flag=True, help="Show only the savings and findings of all nodes.")
@node_option
@json_option
def command(*, node: NodeClient, cluster: bool, as_json: bool) -> None:
    """Show a node and its peers: findings, state, zone, cache size, bytes by source, and current transfers."""
    recognise(node)
    if cluster:
        _show_cluster(api.savings(node), api.findings(node), as_json=as_json)
        return
    status = api.status(node)
    members = api.members(node)
    transfers = api.transfers(node)
    if as_json:
        documents = {"status": status, "members": members, "transfers": transfers}
        click.echo(json.dumps({name: one.model_dump(mode="json") for name, one in documents.items()}, indent=2))
        return
    show_report(status.report, names_nodes=False)
    click.echo()
    console = new_console()
    for part in (_node_table(status), _bytes_table(status), _members_table(members), _transfers_table(transfers)):
        console.print(part)


def _show_cluster(savings: Savings, report: Report, *, as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps({**savings.model_dump(mode="json"), "report": report.model_dump(mode="json")}, indent=2))
    else:
        _show_totals(savings.totals)
        click.echo()
        show_report(report, names_nodes=True)
    if savings.unanswered:
        silent = names_text(savings.unanswered, len(savings.unanswered))
        raise Unobtainable(f"these nodes did not answer, and are not counted: {silent}")


def _show_totals(totals: ClusterTotals) -> None:
    delivered = totals.delivered_bytes
    saved = delivered - totals.upstream_bytes
    share = share_text(saved, delivered) if saved >= 0 else "nothing: clients have read less than that"
    starts = sorted(one.since for one in totals.nodes)
    first, last = (f"{start:%Y-%m-%d %H:%M} UTC" for start in (starts[0], starts[-1]))
    click.echo(
        f"nodes          {len(starts)}, since {first}" + ("" if last == first else f" (the newest since {last})")
    )
    if absent := totals.not_counted:
        click.echo(f"not counted    {names_text(absent, len(absent))}")
    click.echo(
        f"to clients     {bytes_text(delivered)}\n"
        f"from upstream  {bytes_text(totals.upstream_bytes)}\n"
        f"saved          {share}\n"
        f"bypassed       {bytes_text(totals.bypassed_bytes)}"
    )
    if totals.unused_prepared_bytes:
        click.echo(f"unused         {bytes_text(totals.unused_prepared_bytes)}, prepared for pulls that have not come")


def _node_table(status: Status) -> Table:
    node = status.node
    cache = status.cache
    table = new_table(f"{node.name} (peerd {node.version})", "", "")
    table.add_row("state", f"{node.state}, for {seconds_text(node.uptime_seconds)}")
    table.add_row("zone", node.zone or "-")
    listeners = {name: address for name, address in node.doors.model_dump().items() if address}
    table.add_row("listeners", ", ".join(f"{name} {address}" for name, address in listeners.items()))
    counts = status.members
    members = f"{node.membership}: {counts.alive} alive, {counts.failed} failed, {counts.left} left"
    absent = f"; {counted(counts.absent, 'node')} without peerd" if counts.absent else ""
    table.add_row("members", members + absent)
    table.add_row(
        "cache",
        f"{bytes_text(cache.used_bytes)} of {bytes_text(cache.quota_bytes)} "
        f"({share_text(cache.used_bytes, cache.quota_bytes)}), {cache.contents} "
        + ("blob or file" if cache.contents == 1 else "blobs and files"),
    )
    if cache.limit_bytes < cache.quota_bytes:
        table.add_row(
            "disk",
            f"has room for a cache of {bytes_text(cache.limit_bytes)}; "
            f"--cache-min-free is {bytes_text(cache.min_free_bytes)}",
        )
    if status.containerd.blobs:
        stored = status.containerd
        table.add_row("in containerd", f"{bytes_text(stored.size_bytes)}, {counted(stored.blobs, 'blob')}")
    if last_request := node.containerd_asked_at:
        seconds = max(0.0, (datetime.now(UTC) - last_request).total_seconds())
        table.add_row("containerd", f"asked {seconds_text(seconds)} ago")
    else:
        table.add_row("containerd", "has not asked since the start")
    saved = status.saved_upstream_bytes
    table.add_row(
        "upstream",
        f"{bytes_text(saved)} saved"
        if saved >= 0
        else f"{bytes_text(-saved)} more downloaded than this node's clients have read",
    )
    return table


def _bytes_table(status: Status) -> Table:
    table = new_table("Bytes since the start", "", "bytes ", "share ")
    served = status.bytes.served.model_dump()
    for source, count in served.items():
        table.add_row(f"to clients from {source}", bytes_text(count), share_text(count, sum(served.values())))
    table.add_section()
    balance = status.balance
    table.add_row("unpacked before a pull", bytes_text(balance.prepared), "")
    if balance.unused_prepared:
        table.add_row("unpacked, and not pulled", bytes_text(balance.unused_prepared), "")
    if balance.repeated:
        table.add_row("sent to containerd twice", bytes_text(balance.repeated), "")
    table.add_row("pulled without peerd", bytes_text(balance.bypassed), "")
    table.add_row("received from peers", bytes_text(status.bytes.received.peer), "")
    table.add_row("received from upstream", bytes_text(status.bytes.received.upstream), "")
    table.add_row("sent to peers", bytes_text(status.bytes.uploaded), "")
    return table


def _members_table(members: MemberList) -> Table:
    table = new_table("Members", "name", "state", "zone", "peer address", "version", "keys ", "round trip ")
    colours = {"alive": "green", "failed": "red", "left": "dim"}
    for member in members.members:
        trip = member.round_trip_seconds
        table.add_row(
            f"{member.name} (this node)" if member.me else member.name,
            f"[{colours[member.state]}]{member.state}[/]",
            member.zone or "-",
            member.peer_address or "-",
            member.version or "-",
            str(member.keys),
            "-" if trip is None else f"{trip * 1000:.1f} ms",
        )
    for address in members.not_joined:
        table.add_row(address, "[red]not joined[/]")
    return table


def _transfers_table(transfers: TransferList) -> Table | str:
    """Return the table of current transfers and the last few that have ended, or a sentence if there are none."""
    running = [one for one in transfers.transfers if one.state in {"waiting", "running"}]
    ended = [one for one in transfers.transfers if one not in running]
    ended.sort(key=lambda one: one.started_at)
    if not transfers.transfers:
        return "No transfers to clients."
    table = new_table("Transfers to clients", "content", "endpoint", "state", "bytes ", "rate ", "peers % ", "began")
    now = datetime.now(UTC)
    for transfer in (*running, *ended[-_FINISHED_ROWS:]):
        state = "closed by client" if transfer.closed_by_client else transfer.state
        total = "?" if transfer.total_bytes is None else bytes_text(transfer.total_bytes)
        sources = transfer.source_bytes.model_dump()
        table.add_row(
            name_text(transfer.name or transfer.key),
            transfer.door,
            state,
            bytes_text(transfer.done_bytes) + ("" if state == "finished" else f" of {total}"),
            f"{bytes_text(transfer.rate_bytes_per_second)}/s",
            share_text(sources["peer"], sum(sources.values())),
            f"{seconds_text(max(0.0, (now - transfer.started_at).total_seconds()))}",
        )
    return table
