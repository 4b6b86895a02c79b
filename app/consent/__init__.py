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
4. A refusal outranks all grants on the node that saw it, until upstream accepts the credential through that node again.
   That node also stops reporting its grants for it. Unless the scope is kept, other nodes do not hear of the refusal,
   and go on by the grants that remain.

For a *kept* scope, one with an entry in the list of `app.keeping`, a fifth rule comes on top: see "Kept content".

What an answer does
-------------------

    upstream answers            a credential                                   an anonymous request
    -------------------------   --------------------------------------------   -------------------------------------
    the content                 gets a grant for it. Its refusals end          makes it public, and opens the scope
    401 or 403; a hub's 404     is refused in the whole scope                  *closes* the scope
    404                         is refused for this content. If it is kept,    gets the 404
                                a holder asks with its own credential: if it
                                gets the image, the refusal covers the scope
    404, and a holder has       loses nothing, and rule 2 applies. The node's  rule 2 applies
    found the image deleted     own credential even ends an earlier 401
    another 4xx                 is refused for this content                    gets that status
    a page with status 200      is refused for this content, unless holders    rule 2 applies
                                get a page too. Then rule 2 applies
    429, 5xx, nothing in time   loses nothing, and rule 2 applies              rule 2 applies

A public blob or manifest stays public for those who know its digest. A public file or model is refused once its scope
is closed on this node or a witness. An imported image is open to all, but only in a real outage: a client can cause a
429 or a delay. A registry's token lasts for one pull, so its grant helps no later pod.

A grant is for one blob, manifest or file, or for one commit of a model. It also covers what some containerd has in
other images of the repository. A grant to the node's own credential belongs to the node, and outlasts its password.
Other nodes share it only if they have the same password.

Kept content
------------

5. The holders of a kept scope hold its access too. They have its *access list*: when upstream last accepted and last
   refused each credential, on whichever node. In this list the newest answer wins, and a refusal wins a tie.

Without upstream, a node asks the holders in addition to the witnesses:

    the list's newest answer    the credential gets
    -------------------------   ------------------------------------------------------------------------------------
    accepted                    all that is kept of the scope, also a later version that it never requested. This holds
                                after the accepting node was deleted. Only a node's own refusal (rule 4) outranks it.
    refused in the whole scope  nothing, whatever grants any node has. This holds after the refusing node was deleted.
    none; or no holder answers  what rules 2 to 4 give it

A node tells the first three holders of a new refusal before its client gets the response, and of a grant in the
background. It tells them again when they change, so a holder that was down catches up. It also tells what it recorded
before the scope was listed; such a grant is older than any refusal. A new holder asks for the list before it is ready,
and holders compare theirs every minute. The closing of a model or a URL reaches them in the same way. When the entry
is removed, the list's grants go and its refusals stay.

These are not told: the refusal of a credential that no list has, because it may be a mistyped password; a refusal for
one content; and all that nodes up to 0.5.0 see. An acceptance opens the scope only if the credential was needed, and
not if it was for a single file of a hub. Otherwise it only ends a refusal.

A holder whose own credential has access adds its current password, even if upstream has never seen that one. So new
nodes with a renewed password can pull. A ready copy has an *audience*:

    EVERYBODY   it is public, or imported
    NODES       an image that the holder's own credential may read: for all clients of the nodes with that password
    ACCEPTED    only passwords, tokens of a hub or signatures that were accepted before. The node's token for a hub
                opens a model to no client

Otherwise the copy is *closed*, and is not ready: an image that only a registry's tokens have opened, or one for which
the holder's password was refused; a model or a URL whose credentials were all refused; a model that was gated since.

Where it is known
-----------------

    in memory   upstream's last answer to each request, for rule 1
    on disk     a *record* for each content and each scope, with its latest grants; an empty file for each refusal,
                and for each line of an access list
    shared      a *report*, on request: both records, without refused grantees and without the node's own; and
                the access lists, with holders. Other nodes store only their own grants of a list, and its refusals

All this is `--consent auto`. `policy` has the differences of `cluster` and `upstream`.

The modules
-----------

    for clients   `access`, with `tags`; `requests`, `repositories` and `authorities` make a `subject` of a request
    rule 1        `gate` has the order, `answers` the table above, and `memory` what is remembered
    rules 2 to 4  `outages` decides when, `fallbacks` finds what, and `rule` says for whom, without I/O
    what counts   `evidence`, `ledger`, `grantees`, `records`; `formats` has all that is stored or sent
    rule 5        `access_list` has no I/O, `list_files` stores it, `holders` exchanges it; `copies` serves keeping
    containerd    `pulled` finds out which of its images are public, and `logins` follows its logins
"""
