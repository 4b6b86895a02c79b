"""A token server for docker-registry (distribution, "Token Authentication Implementation")."""

import base64
import datetime as dt
import json
import time
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import parse_qsl

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.origin import Origin
from tests.upstream.conversation import Asked, Wire, response

_NAME = "tests"


class TokenServer:
    """It answers at `/token` of `origin`.

    Attributes:
        rights: the repositories that each valid secret may pull. A secret is `user:password`, or `:` and an identity
            token, which works only as a refresh token.
        public: the repositories that all clients may pull.
        logins: the secret of each request that had one.
        config: docker-registry's setting `auth`.
    """

    def __init__(self, origin: Origin, folder: Path, rights: dict[str, list[str]], public: Sequence[str] = ()) -> None:
        self.rights = rights
        self.public = public
        self.logins: list[str] = []
        self._key = ec.generate_private_key(ec.SECP256R1())
        name, now, day = x509.Name.from_rfc4514_string(f"CN={_NAME}"), dt.datetime.now(dt.UTC), dt.timedelta(days=1)
        builder = x509.CertificateBuilder(name, name, self._key.public_key(), 1, now - day, now + day)
        self._certificate = builder.sign(self._key, SHA256())
        (bundle := folder / "tokens.crt").write_bytes(self._certificate.public_bytes(Encoding.PEM))
        realm = origin.at("/token", self._respond)
        self.config = {"token": {"realm": realm, "service": _NAME, "issuer": _NAME, "rootcertbundle": str(bundle)}}

    async def _respond(self, asked: Asked, wire: Wire) -> None:
        if (secret := _secret_in(asked)) is not None:
            self.logins.append(secret)
            if secret not in self.rights or (secret.startswith(":") and asked.method != "POST"):
                await wire.send(response(401))
                return
        token = self._token([*self.public, *(self.rights[secret] if secret else ())])
        await wire.send(response(200, json.dumps({"token": token, "access_token": token, "expires_in": 900}).encode()))

    def _token(self, repositories: list[str]) -> str:
        chain = [base64.b64encode(self._certificate.public_bytes(Encoding.DER)).decode()]
        access = [{"type": "repository", "name": name, "actions": ["pull"]} for name in repositories]
        claims = {"iss": _NAME, "aud": _NAME, "exp": int(time.time()) + 900, "access": access}
        signed = ".".join(_encoded(json.dumps(one).encode()) for one in ({"alg": "ES256", "x5c": chain}, claims))
        r, s = decode_dss_signature(self._key.sign(signed.encode(), ec.ECDSA(SHA256())))
        return f"{signed}.{_encoded(r.to_bytes(32) + s.to_bytes(32))}"


def _secret_in(asked: Asked) -> str | None:
    if asked.authorization is not None:
        return base64.b64decode(asked.authorization.removeprefix("Basic ")).decode()
    form = dict(parse_qsl(asked.body.decode()))
    return f"{form.get('username', '')}:{form.get('password') or form['refresh_token']}" if form else None


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
