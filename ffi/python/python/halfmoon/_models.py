"""The types of pydantic. Nothing here imports it before a program has.

What pydantic writes is meant for others, and its validation is not the inverse. So a model is written as
pydantic writes it, the reader translates that, and each write is read back and compared (Y12).
"""

import dataclasses
import functools
import importlib.util
import types
import typing
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, time
from typing import Any

from halfmoon import _hints, _times
from halfmoon._json import (
    Convert,
    Mismatch,
    as_json,
    check_same,
    encode_json,
    expected,
    formatter,
    plain,
    text_of,
)

# These notes of `Annotated` are about the raw input, and constraints see the value that was made of it.
BEFORE_THE_TYPE = ("BeforeValidator", "WrapValidator", "PlainValidator", "Json", "Discriminator", "Strict")
# The classes of pydantic that stand for a `datetime`.
DATETIMES = ("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime")
SEQUENCES = (list, tuple, deque)
# A model may define `==` otherwise, such as by its id.
PARTS_OF_MODELS = ("__dict__", "__pydantic_extra__", "__pydantic_private__")
# The most classes whose fields are kept. A program has far fewer.
CLASSES_MAX = 4096


def is_of_pydantic(kind: object) -> bool:
    """Whether only pydantic knows how to read a class, such as `HttpUrl`."""
    return hasattr(kind, "__get_pydantic_core_schema__") and not dataclasses.is_dataclass(kind)


def constraints(kind: type, notes: Sequence[object]) -> Convert | None:
    """Checks what `Annotated` demands of a value, as `PositiveInt` does. `None` if it demands nothing."""
    notes = [
        note
        for given in notes
        for note in (given.metadata if type(given).__name__ == "FieldInfo" else [given])  # type: ignore[attr-defined]
        if type(note).__module__.startswith(("pydantic", "annotated_types"))
        and type(note).__name__ not in BEFORE_THE_TYPE
    ]
    if not notes or importlib.util.find_spec("pydantic") is None:
        return None
    from pydantic import TypeAdapter

    base = kind if kind.__module__ in ("builtins", "datetime", "decimal", "uuid") else Any
    hint: Any = typing.Annotated[base, *notes]
    adapter = TypeAdapter(hint)
    return lambda value: None if value is None else _validated(adapter.validate_python, value)


class Model:
    """Writes and reads a model, or another class of pydantic."""

    def __init__(self, hint: Any, *, shows_secrets: bool) -> None:
        self._hint, self._shows_secrets = hint, shows_secrets
        self._is_model = hasattr(hint, "model_validate_json")
        if self._is_model:
            self._from_json, self._from_python = hint.model_validate_json, hint.model_validate
        else:
            from pydantic import TypeAdapter

            self._adapter = TypeAdapter(hint)
            self._from_json, self._from_python = self._adapter.validate_json, self._adapter.validate_python

        # This completes a model that names a class which is defined after it.
        if hasattr(hint, "model_rebuild"):
            hint.model_rebuild(raise_errors=False)
        self.names = _names(hint)
        self._translate = _translator(hint, {})
        self._needs_patches = _needs_patches(hint)
        # Otherwise, only times with zones need the translation.
        self._renames = any(map(_is_read_otherwise, _types_in(hint, set())))

    def read(self, data: object) -> Any:
        text = encode_json(data)
        if self._translate and (self._renames or b']"' in text):
            data = self._translate(data)
            try:
                text = _utf8(_strict_text_of(data))
            except TypeError:
                # A time with its zone has no JSON that pydantic reads.
                return _validated(functools.partial(self._from_python, strict=False), data)
        return _validated(self._from_json, text)

    def write(self, value: Any) -> object:
        if self._is_model and not isinstance(value, self._hint):
            return self._write_dict(value)
        try:
            data = plain(value) if self._is_model else self._adapter.dump_python(value, mode="json")
        except (TypeError, ValueError) as error:
            raise Mismatch(str(error)) from None
        if self._needs_patches:
            data = _patched(value, data, secrets=self._shows_secrets, zones=True)
        _check_equal(value, self.read(data), is_exact=False)
        return data

    def _write_dict(self, value: object) -> object:
        """A dict may stand for a model."""
        if not isinstance(value, dict | list):
            raise expected(self._hint.__name__, value)
        back = self.read(data := as_json(value))
        if self.names is not None and type(data) is dict:
            check_same(dict.fromkeys(data), dict.fromkeys([*self.names, *(back.model_extra or ())]))
        return data


def plain_with_secrets(value: Any) -> object:
    """`plain`, for a value that does not leave the cluster."""
    return _patched(value, plain(value), secrets=True, zones=False) if _is_model(value) else plain(value)


def _refuse(value: object) -> object:
    raise TypeError


_strict_text_of = formatter(_refuse)


def _utf8(text: str) -> bytes:
    return text.encode(errors="backslashreplace")


def _validated(validate: Convert, data: object) -> Any:
    try:
        return validate(data)
    except ValueError as error:
        # The text of the error quotes the input, which may be a secret.
        problems = error.errors() if hasattr(error, "errors") else [{"loc": (), "msg": str(error)}]
        mismatches = [
            functools.reduce(Mismatch.within, it["loc"][::-1], Mismatch(it["msg"])) for it in problems
        ]
        raise mismatches[0] if len(mismatches) == 1 else Mismatch("; ".join(map(str, mismatches))) from None


# The fields of a class


def _is_model(value: object) -> bool:
    return hasattr(value, "__pydantic_fields_set__") and not isinstance(value, type)


def is_root(kind: object) -> bool:
    return getattr(kind, "__pydantic_root_model__", False)


@dataclasses.dataclass(frozen=True)
class Field:
    name: str
    hint: Any
    # The name that pydantic writes, and the paths at which it reads.
    written: str
    read_at: list[list[Any]]
    is_json_text: bool = False

    @functools.cached_property
    def needs_patches(self) -> bool:
        return _needs_patches(self.hint)


@functools.lru_cache(CLASSES_MAX)
def _fields(hint: Any) -> list[Field]:
    """The fields of a model, a dataclass or a TypedDict. Other types have none."""
    kind = typing.get_origin(hint) or hint
    infos = getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", None)
    if not infos:
        if not dataclasses.is_dataclass(kind) and not _hints.is_typed_dict(kind):
            return []
        try:
            hints = _hints.hints_of_fields(hint)
        except TypeError:
            hints = {}
        names = (
            kind.__annotations__
            if _hints.is_typed_dict(kind)
            else [it.name for it in dataclasses.fields(kind)]
        )
        return [Field(name, hints.get(name, Any), name, [[name]]) for name in names]

    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    fields = []
    for name, info in infos.items():
        alias = info.validation_alias if config.get("validate_by_alias", True) else None
        choices = getattr(alias, "choices", [alias or name])
        paths = [getattr(choice, "path", [choice]) for choice in choices]
        if config.get("populate_by_name") or config.get("validate_by_name"):
            paths.append([name])
        is_json_text = any(type(note).__name__ == "Json" for note in info.metadata)
        fields.append(Field(name, info.annotation, info.serialization_alias or name, paths, is_json_text))
    return fields


def fields_of(value: object) -> list[Field]:
    kind: Any = type(value)
    return _fields(kind)


def has_fields(hint: object) -> bool:
    """Whether a type contains a class with fields, which skips those that it does not know."""
    return any(isinstance(kind, type) and _fields(kind) for kind in _types_in(hint, set()))


def _computed(kind: object) -> set[str]:
    return {info.alias or name for name, info in getattr(kind, "model_computed_fields", {}).items()}


def _names(kind: Any) -> frozenset[str] | None:
    if is_root(kind) or not hasattr(kind, "model_fields"):
        return None
    names = {name for it in _fields(kind) for name in (it.written, *(path[0] for path in it.read_at))}
    return frozenset(names | _computed(kind))


def _types_in(hint: Any, seen: set[type]) -> Iterator[Any]:
    """A hint, and all that it contains."""
    kind = typing.get_origin(hint) or hint
    yield kind
    parts = [*typing.get_args(hint)] if kind is not typing.Literal else []
    if _hints.is_alias(kind) and kind not in seen:
        seen.add(kind)
        parts.append(kind.__value__)
    elif isinstance(kind, type) and kind not in seen:
        seen.add(kind)
        parts += [field.hint for field in _fields(kind)] or getattr(kind, "__annotations__", {}).values()
    for part in parts:
        yield from _types_in(part, seen)


def _time_class(kind: object) -> Any:
    return (
        kind if kind in (datetime, time) else datetime if getattr(kind, "__name__", "") in DATETIMES else None
    )


def _needs_patches(hint: object) -> bool:
    """Whether a type has secrets or times, of which pydantic writes only a part."""
    kinds = _types_in(hint, set())
    return any(
        hasattr(it, "get_secret_value") or _time_class(it) or type(it) is typing.TypeVar for it in kinds
    )


# Reading: from what was written to what the validation takes


def _translator(hint: Any, known: dict[object, Convert | None]) -> Convert | None:
    """`None` if there is nothing to translate."""
    kind, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if kind is typing.Annotated or _hints.qualifier(hint):
        return _translator(arguments[0], known)
    if time_class := _time_class(kind):
        return functools.partial(_with_zone, time_class)
    if _hints.is_union(hint):
        return _union_translator([it for it in arguments if it is not types.NoneType], known)

    if _hints.is_alias(kind) or (isinstance(kind, type) and _fields(kind)):
        if hint not in known:
            known[hint] = lambda data: (known[hint] or (lambda it: it))(data)
            known[hint] = (
                _translator(kind.__value__, known)
                if _hints.is_alias(kind)
                else _class_translator(hint, known)
            )
        return known[hint]

    parts = (
        [_translator(it, known) for it in arguments if it is not ...] if kind is not typing.Literal else []
    )
    if not any(parts):
        return None

    def translate(data: Any) -> object:
        if type(data) is dict and parts[-1]:
            return {name: parts[-1](part) for name, part in data.items()}
        if type(data) is list:
            each = parts * len(data) if len(parts) == 1 else parts + [None] * len(data)
            return [convert(part) if convert else part for convert, part in zip(each, data, strict=False)]
        return data

    return translate


def _with_zone(kind: Any, data: object) -> object:
    if type(data) is str and data.endswith("]"):
        try:
            return _times.read_time(kind, data)
        except ValueError:
            # The validation refuses the text, and names its place.
            return data
    return data


def _union_translator(members: list[Any], known: dict[object, Convert | None]) -> Convert | None:
    translators = [(member, it) for member in members if (it := _translator(member, known))]
    if len(members) == 1 or not translators:
        return translators[0][1] if translators else None

    def translate(data: Any) -> object:
        for member, convert in translators:
            while typing.get_origin(member) is typing.Annotated:
                member = typing.get_args(member)[0]
            fields = _fields(member) if isinstance(member, type) and not is_root(member) else []
            # An object is taken for a class only if it has just the names that this class writes.
            if not fields or (
                type(data) is dict and data.keys() == {it.written for it in fields} | _computed(member)
            ):
                data = convert(data)
        return data

    return translate


def _class_translator(kind: Any, known: dict[object, Convert | None]) -> Convert | None:
    if is_root(kind):
        return _translator(_fields(kind)[0].hint, known)
    computed = _computed(kind)
    changes = [
        (field, convert)
        for field in _fields(kind)
        if (convert := _json_text if field.is_json_text else _translator(field.hint, known))
        or [field.written] not in field.read_at
    ]
    if not changes and not computed:
        return None
    read_names = {path[0] for field in _fields(kind) for path in field.read_at}

    def translate(data: Any) -> object:
        if type(data) is not dict:
            return data
        done = {name: part for name, part in data.items() if name not in computed or name in read_names}
        for field, convert in changes:
            name = next((path[0] for path in field.read_at if path[0] in data and len(path) == 1), None)
            if name is not None:
                done[name] = convert(data[name]) if convert else data[name]
            elif field.written in data and not any(_has(data, path) for path in field.read_at):
                part = data[field.written] if field.written in read_names else done.pop(field.written)
                _put(done, field.read_at[0], convert(part) if convert else part)
        return done

    return translate


def _is_read_otherwise(kind: Any) -> bool:
    """Whether the validation of a class does not take the fields that the class writes."""
    fields = _fields(kind) if isinstance(kind, type) else []
    return any(it.is_json_text or [it.written] not in it.read_at for it in fields) or bool(_computed(kind))


def _json_text(data: object) -> object:
    return data if type(data) is str else text_of(data)


def _has(data: Any, path: list[Any]) -> bool:
    try:
        functools.reduce(lambda part, step: part[step], path, data)
    except (LookupError, TypeError):
        return False
    return True


def _put(into: Any, path: list[Any], part: object) -> Any:
    """Returns `into`, or a new container, with `part` at the path of an `AliasPath`."""
    if not path:
        return part
    step = path[0]
    if type(step) is int:
        items = into if type(into) is list else []
        items += [None] * (max(step + 1, -step) - len(items))
        items[step] = _put(items[step], path[1:], part)
        return items
    members = into if type(into) is dict else {}
    members[step] = _put(members.get(step), path[1:], part)
    return members


# Writing


def _patched(value: Any, data: Any, *, secrets: bool, zones: bool) -> Any:
    """Adds to `data`, which pydantic has written of `value`, what that leaves out."""
    parts: Iterable[tuple[Any, object]] = ()
    if value is None or type(value) in (str, int, float, bool):
        return data
    if not _is_model(value) and hasattr(value, "get_secret_value"):
        if not secrets:
            raise Mismatch(
                "a result goes to any client, so it cannot have a secret; return get_secret_value()"
            )
        secret = value.get_secret_value()
        return secret.decode(errors="replace") if isinstance(secret, bytes) else as_json(secret)
    if isinstance(value, datetime | time):
        try:
            suffix = _times.zone_suffix(value) if zones and type(data) is str else ""
        except ValueError as error:
            raise Mismatch(str(error)) from None
        # A serializer of the program may have chosen another format.
        return value.isoformat() + suffix if suffix and data[:8] == value.isoformat()[:8] else data

    if is_root(value):
        return _patched(value.root, data, secrets=secrets, zones=zones)
    if isinstance(value, (*SEQUENCES, set, frozenset)) and type(data) is list and len(data) == len(value):
        parts = enumerate(value)
    elif isinstance(value, dict) and type(data) is dict and len(data) == len(value):
        parts = zip(data, value.values(), strict=True)
    elif type(data) is dict and dataclasses.is_dataclass(value) and len(data) == len(fields_of(value)):
        # The model around a dataclass may give its fields other names.
        named = zip(data, fields_of(value), strict=True)
        parts = [(name, getattr(value, field.name)) for name, field in named if field.needs_patches]
    elif type(data) is dict and not isinstance(value, dict):
        fields = [field for field in fields_of(value) if field.written in data]
        parts = [(field.written, getattr(value, field.name)) for field in fields if field.needs_patches]

    for place, part in list(parts):
        try:
            data[place] = _patched(part, data[place], secrets=secrets, zones=zones)
        except Mismatch as mismatch:
            raise mismatch.within(place) from None
    return data


def _check_equal(value: Any, back: Any, *, is_exact: bool) -> None:
    """`is_exact`: the place has a union, so a value that only has the same JSON is another one."""
    parts: Iterable[tuple[object, object, object, bool]]
    if _is_model(value) and type(value) is type(back):
        if all(getattr(value, it) == getattr(back, it) for it in PARTS_OF_MODELS):
            return
        parts = _parts_of_models(value, back)
    elif value == back:
        return
    elif dataclasses.is_dataclass(value) and type(value) is type(back):
        parts = _parts_of_fields(value, back, is_exact=is_exact and hasattr(value, "__parameters__"))
    elif isinstance(value, SEQUENCES) and isinstance(back, SEQUENCES) and len(value) == len(back):
        if is_exact and isinstance(value, tuple) != isinstance(back, tuple):
            raise Mismatch(f"this {type(value).__name__} would be read back as {type(back).__name__}")
        parts = ((at, part, back[at], is_exact) for at, part in enumerate(value))
    elif isinstance(value, dict) and isinstance(back, dict) and value.keys() == back.keys():
        parts = ((name, part, back[name], is_exact) for name, part in value.items())
    elif not is_exact and _has_same_json(value, back):
        return
    elif type(value) is type(back):
        raise Mismatch("it would be read back as another value")
    else:
        raise Mismatch(f"this {type(value).__name__} would be read back as {type(back).__name__}")

    for place, part, other, is_exact in parts:
        try:
            _check_equal(part, other, is_exact=is_exact)
        except Mismatch as mismatch:
            raise mismatch.within(place) from None


def _parts_of_fields(
    value: Any, back: Any, *, is_exact: bool
) -> Iterator[tuple[object, object, object, bool]]:
    for field in fields_of(value):
        yield (
            field.name,
            getattr(value, field.name),
            getattr(back, field.name),
            is_exact or _has_choice(field.hint),
        )


def _parts_of_models(value: Any, back: Any) -> Iterator[tuple[object, object, object, bool]]:
    yield from _parts_of_fields(value, back, is_exact=False)
    for name, part in (value.model_extra or {}).items():
        yield name, part, (back.model_extra or {}).get(name), False
    for name, part in (value.__pydantic_private__ or {}).items():
        # A lock or a client is no part of the value.
        if part is None or isinstance(part, str | int | float | list | dict | set | tuple):
            yield name, part, (back.__pydantic_private__ or {}).get(name), True


def _has_choice(hint: object) -> bool:
    arguments = [it for it in typing.get_args(hint) if it is not types.NoneType]
    return (_hints.is_union(hint) and len(arguments) > 1) or any(map(_has_choice, arguments))


def _has_same_json(value: object, back: object) -> bool:
    """So it is where the hint is `Any`, or where a field was given a value without validation."""
    from pydantic_core import to_jsonable_python

    if (_is_model(back) or dataclasses.is_dataclass(back)) and not isinstance(value, dict):
        return False
    if hasattr(value, "get_secret_value") or (_is_model(value) and plain_with_secrets(value) != plain(value)):
        return False
    try:
        return bool(to_jsonable_python(value) == to_jsonable_python(back))
    except ValueError:
        return False
