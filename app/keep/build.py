"""Creates the objects of this package, connects them, and starts their background tasks."""

import random
from functools import partial

from starlette.routing import Route

from app.access.build import AccessControl
from app.concurrency.tasks import Tasks
from app.keep.goal import Goal
from app.keep.keep_list.kept_list import KeptList
from app.keep.keep_list.watch import ReadLabels, follow_credentials, follow_file, follow_labels
from app.keep.keeper_versions import KeeperVersions
from app.keep.kept_copies import KeptCopies
from app.keep.kinds import KeepContext, KeptContent, content_of
from app.keep.reconciler import Reconciler
from app.keep.repositories import KeptRepositories, scope_of_entry
from app.keep.retention import Retention
from app.keep.status import StatusReporter
from app.keep.sync import Syncer
from app.peer_rpc.advertisements import Advertisements
from app.peer_rpc.calls import GOALS
from app.peer_rpc.nodes import OtherNodes
from app.prepare.build import Preparing
from app.puller import Puller
from app.resolver.build import Core
from app.settings import Settings
from app.upstream.auth.credentials import CredentialFile
from app.upstream.source import UpstreamSource


class Keeping:
    """The part of a node that keeps the content of the operator's list.

    The constructor and `start` are separate to break a dependency cycle: the access checks need `repositories`, which
    the constructor creates, and the downloads that `start` begins need the access checks.
    """

    def __init__(
        self,
        settings: Settings,
        kept_copies: KeptCopies,
        advertisements: Advertisements,
        others: OtherNodes,
        upstream: UpstreamSource,
        core: Core,
    ) -> None:
        self._settings = settings
        self._others = others
        self._upstream = upstream
        hub_urls = {hub.name: hub.url for hub in settings.hub}
        scope_of = partial(scope_of_entry, hub_urls=hub_urls, registry_hosts=upstream.registry_hosts)
        kept = KeptList(
            advertisements, kept_copies, dict(settings.node_label), scope_of=scope_of, grace_seconds=settings.keep_grace
        )
        self._versions = KeeperVersions(kept, others, upstream, core.manifests)
        self._context: KeepContext | None = None
        self.repositories = KeptRepositories(self._versions, self._content_of)
        kept_copies.follow_names(core.resolver.set_kept)
        self.routes: list[Route] = []

    def start(
        self,
        access_control: AccessControl,
        puller: Puller,
        preparing: Preparing,
        *,
        read_labels: ReadLabels | None,
        tasks: Tasks,
        rng: random.Random,
    ) -> StatusReporter:
        """Start the background loops in `tasks`, and return the object that reports the status of kept content.

        If no list file is configured, no loop is started, and all kept copies become ordinary cached content.
        """
        settings = self._settings
        kept = self._versions.list
        credentials = CredentialFile(settings.registry_auth)
        context = KeepContext(
            puller,
            self._versions,
            access_control.own_access,
            access_control.readiness,
            access_control.login,
            self._upstream,
            credentials,
            settings.pull_through,
        )
        self._context = context
        syncer = Syncer(context)
        interval = settings.keep_interval
        reconciler = Reconciler(
            kept, syncer.fetch, preparing.unpacker, access_control.store, interval_seconds=interval, rng=rng
        )
        if settings.keep_file is None:
            preparing.unpacker.end_take_overs()
            kept.set_entries([])
            kept.kept_copies.give_up(set(kept.kept_copies))
        else:
            if read_labels is not None:
                labels = partial(follow_labels, kept, read_labels, dict(settings.node_label))
                tasks.keep_running(labels, name="labels of the node")
            tasks.keep_running(partial(follow_file, kept, settings.keep_file), name="list of kept content")
            if settings.registry_auth is not None or self._upstream.providers:
                logins = partial(follow_credentials, kept, access_control.login.has_credential, interval)
                tasks.keep_running(logins, name="credentials for kept images")
            tasks.keep_running(kept.kept_copies.hash_regularly, name="hashing kept content")
            retention = Retention(self._versions, syncer.is_at_upstream, interval_seconds=interval, rng=rng)
            tasks.keep_running(retention.run, name="releases of kept content")
            tasks.keep_running(reconciler.run, name="kept goals")
        reporter = StatusReporter(
            reconciler,
            preparing.preparer,
            self._versions,
            self._others,
            access_control.store,
            consent=settings.consent,
        )
        self.routes.append(GOALS.served_by(reporter.respond))
        return reporter

    def _content_of(self, goal: Goal) -> KeptContent | None:
        return None if self._context is None else content_of(goal, self._context)
