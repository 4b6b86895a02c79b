"""Finds out by a trial whether containerd's configuration has the entry that pipelined pulls need."""

import asyncio

from app.containerd.store.layer_pipe import LayerPipe, NoEntry, config_entry
from app.containerd.store.snapshots import Snapshots
from app.doctor.finding import Finding, Severity, ok
from app.errors import PeerdError
from app.settings import Settings

SUBJECT = "pipelining"
_ADVICE = "to containerd's configuration, and restart containerd (docs/large-images.md)"


def check_pipelining(settings: Settings) -> Finding:
    """Check that containerd extracts what peerd writes into its pipe. Blocks.

    A missing entry has the severity OK, because it is optional.
    """
    entry = config_entry(settings.cache_dir.absolute())
    try:
        return asyncio.run(_try_out(settings))
    except NoEntry:
        seen = "off: containerd unpacks a layer only after its download"
        return Finding(SUBJECT, Severity.OK, seen, f"for faster pulls of large images, add this {_ADVICE}", entry)
    except PermissionError:
        return ok(SUBJECT, f"not tried, because this user may not write to {settings.cache_dir}")
    except (PeerdError, OSError) as error:
        advice = f"with the path that the cache has on the node, add this {_ADVICE}"
        return Finding(SUBJECT, Severity.WARNING, f"off, because the trial failed: {str(error).strip()}", advice, entry)


async def _try_out(settings: Settings) -> Finding:
    async with Snapshots(settings.containerd_socket, settings.containerd_namespace) as containerd:
        images = await containerd.images()
        if not images or not await asyncio.to_thread(settings.cache_dir.is_dir):
            return ok(SUBJECT, "not tried, because containerd has no image yet, or peerd has never run")
        await LayerPipe(containerd, settings.cache_dir, stand_in=images[0].target).try_out()
    return ok(SUBJECT, "on: containerd unpacks large layers while they arrive")
