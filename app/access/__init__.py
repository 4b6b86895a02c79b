"""Decides whether a client may read some content: a client gets from peerd only what upstream would give it.

docs/security.md has the promises, and docs/spec/access.md the rules as users see them. This text describes the default,
`--consent auto`. `rules.policy` has the differences of `cluster`, `upstream` and the pod listener.

Theory of operation
===================

Terms
-----

    identity    What a request presents to upstream: nothing (it is *anonymous*), the client's credential or signature,
                or the node credential, which all local clients may use for images.
    scope       The repository of an image or a model, or else the URL.
    principal   The hash by which facts know an identity within a scope. Anonymous requests are a principal too.
    keeper      A node that keeps a copy of something on the operator's keep list (`app.keep`).

Two kinds of fact
-----------------

    `Verdict`    Upstream has allowed or denied this principal in this scope, at this time.
    `Contains`   This scope contains this content, and upstream has shown it to anonymous requests or to a credential.

One rule
--------

A client gets content through a scope if it is allowed there, and the scope contains it (`rules.decision`).

- While upstream responds, the verdict must be fresh. The request that begins a pull always goes to the registry, from
  this node, with the pull's own secret and a new token. Other nodes may say what a repository contains.
- Otherwise the newest verdict that the cluster knows counts, and no verdict means no. The same holds for a tag's digest
  (`app.resolver.tag_answers`).
- A kept image that upstream has deleted counts as an outage. If it was public when it was kept, it stays public.

Upstream may show a credential more than it shows to others, and accepts any account in a public repository. So only a
*member* may read all of a scope: a credential that was allowed where anonymous requests are not.

The rule says who may read a digest, but any host can claim to have any digest. So the cluster's copy is served only for
the host that has sent it, unless it is public (`ClusterFacts.origin`).

One pull
--------

containerd pulls a private image by its tag:

1. Its first request has no credential. The registry wants a token, so containerd is sent to peerd's `/v2/token`, and
   comes back with its pull secret inside a `PullToken`.
2. `checks.tags` has the `Authorizer` log in with that secret and resolve the tag. If the manifest is new to the
   cluster, one node also requests it anonymously, and gets a 401.
3. The node records that the secret is a member, and that the repository contains the manifest.
4. For each layer, the verdict is still fresh. If no node knows the layer to be in the repository, the node asks the
   registry: for the layer's beginning if no node has it, and else for its first byte. Then `ContentAccess` finds the
   layer through `app.resolver`.

If the registry is down or slow, `outages` decides when to stop waiting, and `checks.fallbacks` applies the rule to the
facts of this node, its peers and the keepers.

What a response does
--------------------

    Upstream's response        What is recorded
    ------------------------   -----------------------------------------------------------------------------------
    The content                The principal is allowed, and the scope contains the content.
    401, 403, or a hub's 404   The principal is denied in the scope. This is sent to each node that knows its grant.
                               If it still gets an image that it had, only the requested name is refused.
    401 at the login           The same. If a login without a scope gets it too, the password is denied everywhere.
    404                        This content is refused to the principal, on this node. For a kept image, a keeper asks
                               too: if it gets the image, the 404 was a denial, and otherwise a deletion.
    Another 4xx                This content is refused to the principal, on this node.
    A page with status 200     The same, unless the request was anonymous, or the keepers get a page too.
    429, 5xx, a timeout, or    Nothing. The facts decide.
    a firewall's or CDN's 403

The parts
---------

    `rules`        The facts and the rule. Pure functions, without I/O.
    `records`      What is known, on this node and on others.
    `checks`       How it is learned from a client's request. `checks.content_access` is the entry point.
    `background`   How it is learned without a waiting client, in preparation for an outage.

Each of these packages imports only those above it, and its `__init__.py` lists its modules. Beside them are:

    `request`        the input and the output of an access check
    `repositories`   finds the repository to which a request belongs
    `node_requests`  chooses the identity for requests that check no access
    `outages`        decides when to stop waiting for upstream
    `build`          connects the parts
"""
