"""Parses and validates JSON from other nodes, from upstream, and from a disk that may have errors.

The validated types are plain dataclasses, whose annotations pydantic reads. Unlike pydantic models, they are validated
only when `validated` is called, so creating an instance directly costs no validation.
"""

import json
from collections.abc import Callable
from functools import cache
from typing import Annotated, Any

from pydantic import AfterValidator, Field, PlainSerializer, PlainValidator, TypeAdapter, ValidationError

from app.content.digest import Digest
from app.errors import BadRequest


def _printable(text: str) -> str:
    if not text.isprintable():
        raise ValueError("expected printable text")
    return text


Printable = Annotated[str, AfterValidator(_printable)]
"""Text that is safe in a header or on a terminal."""

Count = Annotated[int, Field(strict=True, ge=0)]
DigestText = Annotated[Digest, PlainValidator(lambda text: Digest.parse(str(text))), PlainSerializer(str)]

_adapter: Callable[[type], TypeAdapter[Any]] = cache(TypeAdapter)


def parsed(text: str | bytes) -> Any:
    """Parse JSON. Raises ValueError if it is invalid or nested too deeply for Python."""
    try:
        return json.loads(text)
    except RecursionError:  # Otherwise deeply nested input would look like a bug in peerd.
        raise ValueError("JSON that is nested too deeply") from None


def validated[Value](kind: type[Value], fields: object) -> Value:
    """Convert parsed JSON to the type `kind`. Raises ValueError with one line about the first invalid field.

    Unlike pydantic's own message, that line does not quote the input, which may contain a signed URL.
    """
    try:
        value: Value = _adapter(kind).validate_python(fields)
    except ValidationError as error:
        first = error.errors()[0]
        path = ".".join(map(str, first["loc"])) or "the top level"
        raise ValueError(f"invalid {kind.__name__} at {path!r:.100}: {first['msg']}") from None
    except BadRequest as error:
        raise ValueError(f"invalid {kind.__name__}: {error}") from None
    return value


def json_fields(value: object) -> dict[str, Any]:
    """Return the fields of a dataclass as a JSON object, from which `validated` can rebuild the dataclass."""
    fields: dict[str, Any] = _adapter(type(value)).dump_python(value, mode="json", by_alias=True)
    return fields
