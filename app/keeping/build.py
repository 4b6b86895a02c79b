"""Builds what keeps content."""

import random
from functools import partial

from starlette.routing import Route

from app.calls.facts import Facts
from app.calls.nodes import OtherNodes
from app.calls.table import GOALS
from app.concurrency.tasks import Tasks
from app.consent.build import Consent
from app.keeping.fetcher import Fetcher
from app.keeping.holdings import Holdings
from app.keeping.keeper import Keeper
from app.keeping.kept_list import KeptList, ReadLabels
from app.keeping.overview import Overview
from app.keeping.releases import Releases
from app.keeping.versions import KeptVersions
from app.operations.puller import Puller
from app.preparing.build import Preparing
from app.reading.build import Core
from app.settings import Settings
from app.upstream import UpstreamSource


class Keeping:
    """It is built in two steps: the gate needs `versions`, and downloads need the gate."""

    def __init__(
        self,
        settings: Settings,
        holdings: Holdings,
        facts: Facts,
        others: OtherNodes,
        upstream: UpstreamSource,
        core: Core,
    ) -> None:
        self._settings = settings
        self._others = others
        self._upstream = upstream
        kept = KeptList(facts, holdings, dict(settings.node_label), grace_seconds=settings.keep_grace)
        self.versions = KeptVersions(kept, others, upstream, core.manifests)
        holdings.follow_names(core.resolver.set_kept)
        self.routes: list[Route] = []

    def start(
        self,
        consent: Consent,
        puller: Puller,
        preparing: Preparing,
        *,
        read_labels: ReadLabels | None,
        tasks: Tasks,
        rng: random.Random,
    ) -> Overview:
        """Pursue this node's goals until `tasks` end."""
        settings = self._settings
        kept = self.versions.list
        access = consent.own_access
        fetcher = Fetcher(settings, puller, self.versions, access, self._upstream)
        if settings.keep_file is None:
            kept.holdings.give_up(set(kept.holdings))
        else:
            if read_labels is not None:
                tasks.create_task(kept.follow_labels(read_labels), name="labels of the node")
            tasks.keep_running(partial(kept.follow_file, settings.keep_file), name="list of kept content")
            tasks.keep_running(kept.holdings.hash_regularly, name="hashing kept content")
            if settings.registry_auth is not None:
                follow_passwords = partial(fetcher.follow_passwords, settings.keep_interval)
                tasks.keep_running(follow_passwords, name="passwords of the node")
            releases = Releases(self.versions, fetcher.is_at_upstream, interval_seconds=settings.keep_interval, rng=rng)
            tasks.keep_running(releases.run, name="releases of kept content")

        keeper = Keeper(
            kept,
            fetcher.fetch,
            kept.holdings,
            preparing.unpacker,
            kept.facts,
            is_refused=fetcher.is_refused,
            interval_seconds=settings.keep_interval,
            rng=rng,
        )
        if settings.keep_file is not None:
            tasks.create_task(keeper.run(), name="goals")
        overview = Overview(
            keeper, preparing.preparer, self.versions, self._others, consent.records, consent=settings.consent
        )
        self.routes.append(GOALS.served_by(overview.answer))
        return overview
