"""How access is learned from a client's request: by asking upstream, or else by applying the rule to the facts.

A request passes the modules in this order. "One pull" in `app.access` follows an example.

    `content_access`    the entry point for the routes: checks access, and then finds the content
    `tags`              resolves a tag to a digest, or to a stale digest during an outage
    `requests`          builds the authorizer's input: an access request and its lookup
    `authorizer`        tries fresh verdicts, then each identity at upstream, and then a fallback
    `refusals`          decides what an error of upstream says about an identity
    `lookups`           sends the actual request for a blob, manifest or file
    `header_variants`   finds out whether a client's headers change which file upstream sends
    `fallbacks`         finds what the client may get if upstream gives no usable response
"""
