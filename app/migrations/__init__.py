"""Brings a cache folder of any earlier release to today's format.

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
   steps can be repeated: after a crash, and on a folder with documents of both formats, as 0.8.0 leaves one that 0.9.0
   had migrated.
4. A disk that refuses writes stops no node. The node gets the migrated documents in memory, and the next start tries
   again.
5. No step widens access on a guess. What is unknown stays closed until upstream has been asked.

A step works on plain JSON, and has its own copy of each hash that it needs. So it still produces the form that the next
step expects, however the rest of peerd changes.

What only a request can migrate
-------------------------------

A cache has only the hashes of URLs and repositories. So the start cannot convert two things, and the code that serves
requests calls this package for them:

- 0.4.0 and earlier releases stored some files and commits under other keys. `former_keys` computes those keys from a
  request's URL, for `app.resolver`, `app.access` and `app.hub`.
- 0.8.0 stored some facts about access without a scope. `app.access` holds them under `UNKNOWN_SCOPE`, and
  `unscoped_facts` finds those that belong to a request's scope.

No other code knows an earlier form.

The modules
-----------

    the run       `start` checks the number and runs the steps; `documents` reads and replaces files for them
    the steps     `first_format`, `file_headers`, `kept_copies`, `access_facts` and `url_labels`
    at requests   `former_keys` and `unscoped_facts`
"""

from app.migrations.start import FORMAT, migrate, refuse_newer_format

__all__ = ["FORMAT", "migrate", "refuse_newer_format"]
