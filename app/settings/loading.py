"""Load `Settings` from the command line, the environment and a file, in this order of precedence.

This is the only module that reads a node's options from the environment. It also writes the messages about wrong
values.
"""

import difflib
import logging
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, get_args, get_origin

from pydantic import ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails
lazy import yaml
lazy from yaml.reader import ReaderError

from app.errors import PeerdError
from app.paths import is_file
from app.settings.options import Settings
from app.settings.values import FILES_ARE_ELSEWHERE, Address, Notation

log = logging.getLogger(__name__)

ENVIRONMENT_PREFIX: Final = "PEERD_"
KEEP_KEY: Final = "keep"
"""The key in the configuration file that lists the content which nodes store permanently (the keep list).

This module skips the key. `app.keep` reads the list from the file, and reloads it while the node runs.
"""

EMPTY_VALUES: Final = ("", "~", "null")
_COMMAND_LINE: Final = "on the command line"


class SettingsError(PeerdError):
    """Options are invalid. The message has a line for each fault."""


@dataclass(frozen=True, slots=True)
class RawValue:
    """An option's value as the user wrote it.

    `place` says where the user wrote it, for error messages.
    """

    value: object
    place: str


def load_settings(command_line: Mapping[str, object], environ: Mapping[str, str]) -> Settings:
    """Load the settings from the command line, the environment and the configuration file, and validate them.

    Args:
        command_line: the options' values, by field name such as `cache_size`. Each is a string, a list of strings or a
            bool. None and () mean that the option was not given. The key `config` has the path of the YAML file, and
            overrides `PEERD_CONFIG` in `environ`.
        environ: the process's environment; empty variables are ignored.

    Raises:
        SettingsError: a value is invalid, the file cannot be read or has an unknown key, or options contradict each
            other.
    """
    return _validated(_given(command_line, environ))


def load_only(names: Collection[str], command_line: Mapping[str, object], environ: Mapping[str, str]) -> Settings:
    """Load only the fields in `names`, from the command line and the environment.

    The configuration file is not read. All other fields get their defaults, so invalid values for them cause no error.
    """
    given = _given_directly(command_line, environ)
    return _validated({name: one for name, one in given.items() if name in names})


def check_without_files(command_line: Mapping[str, object], environ: Mapping[str, str]) -> None:
    """Validate the options like `load_settings`, but assume that all named files exist, and do not read `--config`."""
    _validated(_given_directly(command_line, environ), context=FILES_ARE_ELSEWHERE)


def _validated(given: Mapping[str, RawValue], context: object = None) -> Settings:
    try:
        return Settings.model_validate({name: one.value for name, one in given.items()}, context=context)
    except ValidationError as error:
        # Skip errors about defaults that were not computed, because they only follow from another invalid option.
        faults = (one for one in error.errors(include_url=False) if one["type"] != "default_factory_not_called")
        raise SettingsError("\n".join(_line(fault, given) for fault in faults)) from None


def load_http_addr(config: str | None, environ: Mapping[str, str]) -> Address:
    """Load only `--http-addr`, for commands that send requests to a node.

    Such commands may lack the permission to read the files that other options name. Raises SettingsError if the address
    or the configuration file is invalid.
    """
    given = _given({"config": config}, environ).get("http_addr")
    if given is None:
        return Address.parse(Settings.model_fields["http_addr"].default)
    try:
        return Address.parse(str(given.value))
    except ValueError as error:
        raise SettingsError(f"--http-addr: {given.value!r} ({given.place}) {error}") from None


def load_tls_key(config: str | None, environ: Mapping[str, str]) -> bytes | None:
    """Return the contents of the `--tls-key` file, for commands that send requests to a node.

    Return None if the option is not set, or if the key or the configuration file cannot be read.
    """
    try:
        given = _given({"config": config}, environ).get("tls_key")
        return None if given is None else Path(str(given.value)).read_bytes()
    except OSError, SettingsError:
        return None


def option_of(name: str) -> str:
    """Return the command-line option of a field, such as `--cache-size` for `cache_size`."""
    return f"--{name.replace('_', '-')}"


def variable_of(name: str) -> str:
    """Return the environment variable of a field, such as `PEERD_CACHE_SIZE` for `cache_size`."""
    return f"{ENVIRONMENT_PREFIX}{name.upper()}"


def misspelt_variables(environ: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each unknown `PEERD_` variable whose name is similar to that of an option.

    Other unknown variables are ignored, because the kubelet sets `PEERD_SERVICE_HOST` and the like for a Service named
    `peerd`.
    """
    known = [variable_of(name) for name in Settings.model_fields]
    for name in environ:
        if name.startswith(ENVIRONMENT_PREFIX) and name not in known:
            similar = difflib.get_close_matches(name, known, n=1, cutoff=0.87)
            if similar:
                yield f"the environment variable {name} has no effect; did you mean {similar[0]}?"


def notation_of(field: FieldInfo) -> Notation:
    """Return the description of how this option's values are written.

    Raises TypeError if the option's type has no `Notation`.
    """
    for annotation in (*field.metadata, field.annotation):
        if found := _notation_in(annotation):
            return found
    raise TypeError(f"an option's type has no description: {field.annotation}")


def is_list(field: FieldInfo) -> bool:
    """Return whether the option takes a list of values, and so may be repeated."""
    return get_origin(field.annotation) is tuple


def shown_default(field: FieldInfo) -> str:
    """Return the option's default as the help shows it."""
    extra = field.json_schema_extra
    return str(extra["shown"]) if isinstance(extra, dict) else ""


def _notation_in(annotation: object) -> Notation | None:
    if isinstance(annotation, Notation):
        return annotation
    if get_origin(annotation) is Literal:
        words = [str(word) for word in get_args(annotation)]
        return Notation("|".join(words), f"{', '.join(words[:-1])} or {words[-1]}")
    simple_types = {
        bool: Notation("", "true or false"),
        int: Notation("NUMBER", "a whole number"),
        float: Notation("NUMBER", "a number"),
    }
    if isinstance(annotation, type) and annotation in simple_types:
        return simple_types[annotation]
    # `get_args` does not return the metadata of an `Annotated`.
    inner = (*getattr(annotation, "__metadata__", ()), *get_args(annotation))
    return next((found for part in inner if (found := _notation_in(part))), None)


def _given(command_line: Mapping[str, object], environ: Mapping[str, str]) -> dict[str, RawValue]:
    config = command_line.get("config") or environ.get(f"{ENVIRONMENT_PREFIX}CONFIG")
    given = _from_file(Path(str(config))) if config else {}
    if config and is_file(Path(str(config))):  # A pipe cannot be read again.
        given.setdefault("keep_file", RawValue(config, "--config"))
    return given | _given_directly(command_line, environ)


def _given_directly(command_line: Mapping[str, object], environ: Mapping[str, str]) -> dict[str, RawValue]:
    given = {}
    for name in Settings.model_fields:
        if (value := command_line.get(name)) not in (None, ()):
            given[name] = RawValue(value, _COMMAND_LINE)
        elif value := environ.get(variable_of(name)):
            given[name] = RawValue(value, f"environment variable {variable_of(name)}")
    return given


def _from_file(path: Path) -> dict[str, RawValue]:
    try:
        # From bytes, yaml detects UTF-16 by its byte-order mark (YAML 1.2, section 5.2). BaseLoader keeps every scalar
        # as text, so values in the file are parsed like those on the command line.
        root = yaml.compose(path.read_bytes(), Loader=yaml.BaseLoader)
        content = None if root is None else yaml.BaseLoader("").construct_document(root)
    except (OSError, yaml.YAMLError, RecursionError) as error:
        raise SettingsError(f"--config {path}: cannot be read: {file_fault(error)}") from error
    if content in (None, ""):
        return {}
    if not isinstance(root, yaml.MappingNode) or not isinstance(content, dict):
        raise SettingsError(f"--config {path}: no options found; expected lines such as `cache-size: 10GiB`")
    content.pop(KEEP_KEY, None)
    if faults := [_unknown(key, path) for key in content if key.replace("-", "_") not in Settings.model_fields]:
        raise SettingsError("\n".join(faults))
    if faults := [_not_text(key, path) for key, value in content.items() if not _is_text(value)]:
        raise SettingsError("\n".join(faults))
    _warn_of_repeated_keys(root, path)
    return {
        key.replace("-", "_"): RawValue(value, f"key {key} in {path}")
        for key, value in content.items()
        if value not in EMPTY_VALUES
    }


def _warn_of_repeated_keys(root: yaml.MappingNode, path: Path) -> None:
    """Log a warning for each key that the file repeats.

    A repeated key is not an error, because the file still has a clear meaning, and the node must start.
    """
    seen = set()
    for key, _ in root.value:
        if (option := option_of(key.value)) in seen:
            message = "key %s in %s: line %d repeats it, and only one value counts; write several values as a list"
            log.warning(message, key.value, path, key.start_mark.line + 1)
        seen.add(option)


def file_fault(error: Exception) -> str:
    """Return in one line why a YAML file cannot be read.

    PyYAML's own messages have up to eight lines.
    """
    match error:
        case OSError():
            return str(error.strerror)
        case ReaderError(encoding="unicode"):
            return f"it contains the control character #x{error.character:02x}; remove it"
        case ReaderError():
            return "it is not saved as UTF-8; save it with this encoding"
        case yaml.MarkedYAMLError(problem_mark=yaml.Mark() as mark):
            fault = ", ".join(part for part in (error.context, error.problem) if part)
            return f"line {mark.line + 1}, column {mark.column + 1}: {fault}"
    return "it is nested too deeply"


def _unknown(key: str, path: Path) -> str:
    known = [option_of(name)[2:] for name in Settings.model_fields]
    similar = difflib.get_close_matches(key.replace("_", "-"), known, n=1, cutoff=0.5)
    return f"key {key} in {path}: unknown option; " + (
        f"did you mean {similar[0]}?" if similar else "see `peerd serve --help`"
    )


def _is_text(value: object) -> bool:
    """Return whether `value` is a string or a list of strings.

    A list item such as `a: b` is a mapping, not a string.
    """
    return isinstance(value, str) or (isinstance(value, list) and all(isinstance(one, str) for one in value))


def _not_text(key: str, path: Path) -> str:
    expected = notation_of(Settings.model_fields[key.replace("-", "_")]).expected
    return f"key {key} in {path}: the value is neither text nor a list of texts; expected {expected}"


def _line(detail: ErrorDetails, given: Mapping[str, RawValue]) -> str:
    if not detail["loc"]:
        return str(detail["ctx"]["error"])
    name = str(detail["loc"][0])
    place = given[name].place if name in given else "found on this machine"
    # The fault continues a sentence that begins with the value.
    fault = str(detail["ctx"]["error"]) if detail["type"] == "value_error" else f"is wrong: {detail['msg']}"
    fault = fault.replace("is wrong: Input should", "should", 1)
    field = Settings.model_fields[name]
    # Quote the user's own text, except for an item of a list. pydantic checks limits after parsing, so its `input`
    # would be a number of bytes instead of `20GiB`.
    text = str(given[name].value if name in given and not is_list(field) else detail["input"])
    expected = notation_of(field).expected
    several = "repeat the option for several" if place == _COMMAND_LINE else "separate several with spaces, not commas"
    hint = f"; {several}" if is_list(field) and "," in text else ""
    return f"{option_of(name)}: {text!r} ({place}) {fault}; expected {expected}{hint}"
