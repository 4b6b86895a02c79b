"""Credentials for upstreams, and the tokens that registries give for them."""
