"""Credentials for upstreams, and the tokens that registries give for them."""

from app.upstream.auth.challenge import challenges
from app.upstream.auth.credentials import CredentialFile
from app.upstream.auth.login import LogIns
from app.upstream.auth.token import LoginScope, Tokens

__all__ = ["CredentialFile", "LogIns", "LoginScope", "Tokens", "challenges"]
