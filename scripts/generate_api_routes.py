"""Computes the routes for the templates from the operations in the API description.

fastapi-code-generator itself would create one function per operation. Here, operations of a path with the same handler
become one route, so that GET and HEAD share a function and a 405 lists both in `Allow`. The top of openapi/peerd.yaml
explains the extensions (`x-…`).
"""

import builtins
import keyword
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fastapi_code_generator.parser import OpenAPIParser  # type: ignore[import-untyped]

_PYTHON_TYPES = {"string": "str", "integer": "int", "number": "float", "boolean": "bool"}
_CONSTRAINTS = {
    "minimum": "ge",
    "maximum": "le",
    "minLength": "min_length",
    "maxLength": "max_length",
    "pattern": "pattern",
}


@dataclass(slots=True)
class Argument:
    """A parameter of a route function, which passes it to the handler under the same name."""

    name: str
    annotation: str
    default: str | None = None

    def __str__(self) -> str:
        return f"{self.name}: {self.annotation}" + (f" = {self.default}" if self.default is not None else "")


@dataclass(slots=True)
class Route:
    """A route function: a path, its methods and their handler.

    Attributes:
        path: in Starlette's format, with `{name:path}` for parameters that may contain slashes.
        model: name of the model that the handler may return instead of a response, or None.
        status_code: status of a response that is given as a model.
    """

    tag: str
    path: str
    handler: str
    function: str
    summary: str
    methods: list[str]
    arguments: list[Argument]
    model: str | None
    status_code: int
    body: str | None = field(default=None)

    @property
    def returns(self) -> str:
        """The return annotation."""
        return f"{self.model} | Response" if self.model else "Response"

    @property
    def models(self) -> set[str]:
        """The models to import."""
        return {name for name in (self.model, self.body) if name}


def visit(parser: OpenAPIParser, _model_path: Path) -> dict[str, object]:
    """Return additional variables for the templates: `routes`, and `tag_names` in the order of the description."""
    document = parser.raw_obj
    routes: dict[tuple[str, str], Route] = {}
    for operation in parser.operations.values():
        path = operation.path.raw
        route = _route(document, path, str(operation.method), document["paths"][path][operation.method])
        first = routes.setdefault((path, route.handler), route)
        if first is not route:
            first.methods += [method for method in route.methods if method not in first.methods]
            if [str(a) for a in first.arguments] != [str(a) for a in route.arguments]:
                raise ValueError(f"{path}: operations that share the handler {route.handler} take different parameters")
    _set_unique_names(list(routes.values()))
    return {"routes": list(routes.values()), "tag_names": [tag["name"] for tag in document["tags"]]}


def _set_unique_names(routes: list[Route]) -> None:
    """Give each route function a unique name: that of its handler or, if that is taken, of its first operation."""
    taken: set[tuple[str, str]] = set()
    for route in routes:
        if (route.tag, route.handler) not in taken:
            taken.add((route.tag, route.handler))
            route.function = route.handler


def _route(document: dict[str, Any], path: str, method: str, operation: dict[str, Any]) -> Route:
    parameters = [_resolved(document, parameter) for parameter in operation.get("parameters", ())]
    for parameter in parameters:
        if parameter.get("x-takes-slashes"):
            path = path.replace(f"{{{parameter['name']}}}", f"{{{parameter['name']}:path}}")
    arguments = [_argument(p) for p in parameters if not p.get("x-read-from-request")]
    body = _json_model(operation.get("requestBody"))
    if body:
        arguments.append(Argument("body", body))
    status_code, answer = _success(document, operation)
    return Route(
        tag=operation["tags"][0],
        path=path,
        handler=operation.get("x-handler", operation["operationId"]),
        function=operation["operationId"],
        summary=operation["summary"],
        methods=["GET", "HEAD"] if method == "get" else [method.upper()],
        arguments=sorted(arguments, key=lambda argument: argument.default is not None),
        model=_json_model(answer),
        status_code=status_code,
        body=body,
    )


def _argument(parameter: dict[str, Any]) -> Argument:
    schema = parameter["schema"]
    name = re.sub(r"\W", "_", parameter["name"]).lower()
    if keyword.iskeyword(name) or hasattr(builtins, name):
        name += "_"
    settings = list(_settings(parameter, schema, name))
    optional = not parameter.get("required") and "default" not in schema
    annotation = _PYTHON_TYPES[schema["type"]] + (" | None" if optional else "")
    if settings or parameter["in"] == "header":
        annotation = f"Annotated[{annotation}, {parameter['in'].capitalize()}({', '.join(settings)})]"
    default = None if parameter.get("required") else repr(schema.get("default"))
    return Argument(name, annotation, default)


def _settings(parameter: dict[str, Any], schema: dict[str, Any], name: str) -> Iterator[str]:
    # FastAPI derives the header's name from the argument's: it replaces "_" by "-" and ignores case.
    derived = name.replace("_", "-") if parameter["in"] == "header" else name
    if parameter["name"].lower() != derived:
        yield f"alias={parameter['name']!r}"
    for word, argument in _CONSTRAINTS.items():
        if word in schema:
            yield f"{argument}={schema[word]!r}"


def _success(document: dict[str, Any], operation: dict[str, Any]) -> tuple[int, dict[str, Any] | None]:
    for status, response in operation["responses"].items():
        if status.startswith("2"):
            return int(status), _resolved(document, response)
    return 200, None


def _json_model(holder: dict[str, Any] | None) -> str | None:
    """The name of the model, if the content is only JSON and refers to a schema."""
    content = (holder or {}).get("content", {})
    if list(content) != ["application/json"]:
        return None
    reference = content["application/json"]["schema"].get("$ref")
    return reference.rpartition("/")[2] if reference else None


def _resolved(document: dict[str, Any], value: dict[str, Any]) -> dict[str, Any]:
    """Resolve a reference to a component; other values are returned unchanged."""
    if "$ref" not in value:
        return value
    found: Any = document
    for part in value["$ref"].removeprefix("#/").split("/"):
        found = found[part]
    return dict(found)
