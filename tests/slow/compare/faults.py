"""Faults of earlier releases that raise a cost. `python -m tests.slow.compare.faults NAME …` is peerd with one.

Each change is a file of the product, a text in it, and its replacement.
"""

import sys

from tests.slow.histories.faults import put_back

FAULTS = {
    "chunks-are-evicted-before-use": (
        ("fetching/cursors.py", "() if self._cache.is_kept(entry) else self.of(entry)", "()"),
        ("fetching/proofs.py", "running.next_chunk < index and not self._flights.has_room(entry)", "False"),
    ),
    "runs-hear-late-of-their-client": (("reading/reader.py", "1 if is_followed else ", ""),),
    "pause-only-doubles": (
        ("fetching/hosts.py", "min(at_once, window.running) > self._cap", "False"),
        ("fetching/hosts.py", " and (key in self._refused or not want.awaited)", ""),
    ),
}

if __name__ == "__main__":
    put_back(FAULTS[sys.argv.pop(1)])
    from peerd import main

    main()
