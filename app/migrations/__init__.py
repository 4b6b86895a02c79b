"""Brings a cache folder of any earlier release to today's format. No other code knows an earlier form.

Theory of operation
===================

A cache names its format with an empty file, such as `format-3`. Such a file can be created on a full disk, and cannot
be half-written. There are three formats:

    1   the folder `v1`, from before the first release. It is deleted.
    2   the folder `v2`, as 0.1.0 to 0.8.0 wrote it. Those releases neither write nor read the number.
    3   the same folder after the steps of this package.

A node calls `migrate` before it reads anything else. The migration follows five rules:

1. A cache of a newer format is refused, and nothing in it changes.
2. Chunks are neither moved nor rewritten. So the time does not depend on the cached bytes.
3. Each step recognizes its own input, replaces one document at a time, and leaves all other documents alone. So all
   steps can be repeated: after a crash, and after a rollback, when the folder has documents of both formats.
4. A disk that refuses writes stops no node. The node gets the migrated documents in memory, and the next start tries
   again.
5. No step widens access on a guess. What is unknown stays closed until upstream has been asked.

A step works on plain JSON, and has its own copy of each hash that it needs. So it still produces the form that the next
step expects, however the rest of peerd changes.

Rolling back to 0.8.0
---------------------

0.8.0 reads format 3, and loses only who may read what. That limits what the format may change:

- 0.8.0 deletes an entry whose `meta.json` has an unknown field, and ignores a resolution that has one.
- It takes a `kept.json` that it cannot parse for empty, and then evicts the kept copies.
- It takes a folder without `v2/consent` and `v2/labels.json` for a cache of 0.1, and opens all its files (`age_marks`).

The modules
-----------

    the run       `start` checks the number and runs the steps; `documents` reads and replaces files for them
    the steps     `first_format`, `file_headers`, `kept_copies`, `access_facts`, `age_marks` and `url_labels`
    at requests   `former_keys` finds what cannot be renamed at the start, and `unscoped_facts` the scopes of some facts
"""

from app.migrations.start import FORMAT, migrate, refuse_newer_format

__all__ = ["FORMAT", "migrate", "refuse_newer_format"]
