"""The file names, comments and labels that peerd leaves in containerd's `hosts.toml` folder and in its database.

They are stored data, and the only way for peerd to recognize what it must restore or delete. So a change needs a step
in `app/migrations` (docs/development/design.md, Formats). The comments for `hosts.toml` look like prose, but are
matched letter by letter.
"""

from enum import StrEnum
from typing import Final

# In a `hosts.toml` (`mirrors.hosts_toml`)

BLOCK_BEGIN: Final = (
    '# peerd begins: written by "peerd hosts install", taken out by "peerd hosts restore"; changes in here are lost.\n'
)
NO_LINE_END: Final = "# The line above had no end; this one goes with the rest.\n"
BLOCK_END: Final = "# peerd ends.\n"

# Next to a `hosts.toml` (`mirrors.hosts_dir`, `mirrors.managed_list`)


class Before(StrEnum):
    """What existed before peerd: a `hosts.toml`, only its folder, or neither.

    The value is the name of the file that records this.
    """

    FILE = "hosts.toml.before-peerd"
    NO_FILE = "hosts.toml.none-before-peerd"
    NO_FOLDER = "hosts.toml.no-folder-before-peerd"


MADE_BY_PEERD: Final = ".made-by-peerd"
"""An empty file which shows that peerd has created `<hosts-dir>` itself."""

CA_FILE: Final = "peerd-{host}.pem"
"""The certificate of the mirror listener at `host`, in `<hosts-dir>`. `*.crt` would mean a registry's CA."""

KEY_FILE: Final = ".peerd-{host}.key"
"""The private key for `CA_FILE`, followed by a copy of that certificate."""

MANAGED_LIST: Final = ".kept-by-peerd"
"""The file that lists the registries whose `hosts.toml` a running node maintains, one on each line."""

NEW_MANAGED_LIST: Final = ".kept-by-peerd.new"
NEW_FILE: Final = ".hosts.toml.peerd-new"
NEW_FOLDER: Final = ".peerd-new"
OLD_FOLDER: Final = ".peerd-old"
"""The temporary name of a registry's folder while it is being deleted.

A crash may leave this folder behind. The same goes for the temporary files and folders named by the `NEW_…` constants.
"""

# In the database (`store.snapshots`)

OWNER_LABEL: Final = "peerd/node"
"""The label on peerd's leases in containerd. Its value is the name of the node that created the lease."""
