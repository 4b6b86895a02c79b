"""When a failed request to upstream is repeated, and when none is sent.

`RetryPolicy` decides how often and how long to try. `Gates` holds back requests because of a host's earlier responses.

The worst case for one operation, such as the request for a manifest, a file's size or a range of bytes:

    upstream's response                       requests   pauses in all
    refused or reset connection, 408, 5xx     3          1.5 s (for a range: 1 request, then the chunk's next attempt)
    time-out, or any failure after 1 s        1          none
    503, or 429 with `Retry-After`            about 11   10 s
    429 without `Retry-After`                 5          2 s
    untrusted certificate                     1          none, and no request for 10 s
    404; 401 without a client's credential    1          none, and no request for 2 s

A mirror with another host after it gets one request and no pause, unless all those hosts fail too. As in containerd,
each request to it is sent up to 5 times while it answers 408 or 429 without `Retry-After`.

Up to 20 redirects and the logins of an operation share its retries and its 10 s. That deadline ends only pauses: each
request has its own time-out, 30 s for a short one, and 5 s, 10 s and then 20 s for the head of a transfer.

A chunk has 3 attempts from the same byte, with up to 1.5 s of pauses; chunks after the first have 6, with up to 15.5 s.
An attempt that brought bytes adds one, progress starts the count again, and the third time-out or a host that stays
busy ends all attempts. An attempt is one operation, or up to 65 while replicas answer with another version. It is
repeated up to five times if the host refuses it while other transfers are running (`app.fetching.hosts`).
"""

from app.upstream.retry.backoff import RetryBudget, RetryPolicy

__all__ = ["RetryBudget", "RetryPolicy"]
