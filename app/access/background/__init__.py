"""How access is learned without a waiting client: for kept content, and for the images that containerd has.

During an outage, a client gets only what the facts allow, and it is too late to ask upstream. These modules get the
facts that clients' own requests would not leave behind.

    `readiness`        finds out which clients could get a kept copy during an outage, and gets missing facts
    `dry_run`          the simulated pull without upstream that `readiness` uses
    `node_login`       records the access of the node credential, also after its password has changed
    `public_images`    finds out which of containerd's images are public
    `skipped_layers`   has the registry confirm the layers that containerd does not request, because it has them already
"""
