"""The startup probe: waits until peerd is ready at HOST PORT, because each probe that fails is a warning event."""

import http.client
import sys
import time
from contextlib import closing, suppress

# The probe's timeout ends this loop.
while True:
    with suppress(OSError), closing(http.client.HTTPConnection(sys.argv[1], int(sys.argv[2]))) as peerd:
        peerd.request("GET", "/readyz")
        if peerd.getresponse().status == http.client.OK:
            break
    time.sleep(0.1)
