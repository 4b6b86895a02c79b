"""Decides whether a client may read some content: it gets from peerd what upstream would give it.

docs/security.md has the promises. `app.keeping` decides which nodes keep the bytes.

Theory of operation
===================

There are four things:

    identity   what a request presents: nothing (*anonymous*), the client's credential or signature, or the node's own
               credential, which all clients of that node may use for images. Records know it by a hash, its *grantee*.
    scope      the repository of an image or a model, or else the URL.
    grant      upstream has given this content to this identity. A grant to anonymous makes the content *public*.
    refusal    upstream has denied this identity. Its *reach* is the whole scope, or only the requested content.

and four rules:

1. Upstream decides. It is asked anonymously, then with the client's credential, then with the node's. The first consent
   is enough, and is remembered for `--consent-ttl`. So a revoked credential works until then, and is then refused.
2. If upstream gives no answer, grants decide, however old they are. What no node knows to be allowed is refused.
3. Grants are shared. A node *unites* its own with those of the *witnesses*: four nodes that have the bytes, and the
   content's home. One grant is enough. Grants have no dates, so it is not the newest record that wins.
4. A refusal stays on the node that saw it. There it outranks all grants, of any node, until upstream accepts the
   credential through that node again. That node also stops reporting its grants for the credential. But other nodes
   do not hear of the refusal, and go on by the grants that remain.

What an answer does
-------------------

    upstream answers            a credential                                   an anonymous request
    -------------------------   --------------------------------------------   -------------------------------------
    the content                 gets a grant for it. Its refusals end          makes it public, and opens the scope
    401 or 403; a hub's 404     is refused in the whole scope                  *closes* the scope
    404                         is refused for this content, unless a holder   gets the 404
                                finds it deleted. If a holder still gets it,
                                the refusal covers the whole scope
    404 for a deleted, kept     loses nothing, and rule 2 applies. The node's  rule 2 applies
    image                       own credential even ends an earlier 401
    another 4xx                 is refused for this content                    gets that status
    a page with status 200      is refused for this content                    rule 2 applies
    429, 5xx, nothing in time   loses nothing, and rule 2 applies              rule 2 applies

A public blob or manifest stays public for those who know its digest. A public file or model is refused once its scope
is closed on this node or a witness. An imported image is open to all, but only in a real outage: a client can cause a
429 or a delay. A registry's token lasts for one pull, so its grant helps no later pod.

A grant is for one blob, manifest or file, or for one commit of a model. It also covers what some containerd has in
other images of the repository. A grant to the node's own credential belongs to the node, and outlasts its password.
Other nodes share it only if they have the same password.

Where it is known
-----------------

    in memory   upstream's last answer to each request, for rule 1
    on disk     a *record* for each content and each scope, with its latest grants; an empty file for each refusal
    shared      a *report*, on request: both records, without refused grantees and without the node's own

All this is `--consent auto`. `policy` has the differences of `cluster` and `upstream`.

The modules
-----------

    for clients   `access`, with `tags`; `requests`, `repositories` and `authorities` make a `subject` of a request
    rule 1        `gate` has the order, `answers` the table above, and `memory` what is remembered
    rules 2 to 4  `outages` decides when, `fallbacks` finds what, and `rule` says for whom, without I/O
    what counts   `evidence`, `ledger`, `grantees`, `records`; `formats` has all that is stored or sent
    for holders   `copies`
    containerd    `pulled` finds out which of its images are public, and `logins` follows its logins
"""
