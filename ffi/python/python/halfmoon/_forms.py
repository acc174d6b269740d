"""The form of each type in JSON. A form is made once, and then writes and reads any number of values.

Y12. What a form writes, it reads back equal. Otherwise it raises `Mismatch`. A value of another class is
taken if it has the same JSON as a value of the type, such as a tuple for a list.
"""

import collections
import contextlib
import dataclasses
import enum
import functools
import math
import numbers
import sys
import types
import typing
from collections import abc
from collections.abc import Callable, Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Literal

from halfmoon import _hints, _models, _times
from halfmoon._json import TEXTS, Convert, Mismatch, as_json, check_same, expected, parse, plain, text_of

# What a value is for.
Use = Literal["input", "result", "table", "effect"]

SETS = {set: set, frozenset: frozenset, abc.Set: set, abc.MutableSet: set}
SEQUENCES = {tuple: tuple, collections.deque: collections.deque} | dict.fromkeys(
    [list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable], list
)
MAPPINGS = {collections.OrderedDict: collections.OrderedDict, collections.Counter: collections.Counter} | (
    dict.fromkeys([dict, abc.Mapping, abc.MutableMapping], dict)
)
ARRAYS = (list, tuple, set, frozenset, collections.deque)


@dataclasses.dataclass(slots=True)
class Form:
    write: Convert
    read: Convert
    # The class of the values. A union asks for it.
    kind: type = object
    # The names in the JSON of a class with fields.
    names: frozenset[str] | None = None


def _same(value: object) -> object:
    return value


ANY = Form(_same, _same)


class Forms:
    """Makes the form of a type, and of the types in it. Raises `TypeError` if one has none."""

    def __init__(self, use: Use) -> None:
        self._use = use
        # The classes so far, so that a class can contain itself.
        self._known: dict[str, Form] = {}
        # Whether code of the program runs while a value is read. Then only reading shows what comes back.
        self.runs_code = False
        # Whether a part of a value may have no type.
        self.has_any = False

    def of(self, hint: Any) -> Form:
        kind, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
        if hint is Any or hint is object or hint is typing.Final:
            self.has_any = True
            return ANY
        if hint is None or hint in (types.NoneType, bool, int, float, str):
            return SCALARS[hint or types.NoneType]
        if kind is typing.Annotated:
            return self._annotated(hint)
        if _hints.qualifier(hint):
            return self.of(arguments[0])
        if isinstance(hint, typing.NewType):
            return self.of(hint.__supertype__)
        if isinstance(hint, typing.TypeVar):
            return self.of(hint.__bound__ or Any)
        if kind is Literal:
            return _literal(arguments)
        if _hints.is_union(hint):
            members = [self.of(argument) for argument in arguments]
            return _union(members, has_any=self.has_any)

        if kind is tuple and arguments and arguments[-1] is not ...:
            return _tuple(tuple, [self.of(argument) for argument in arguments])
        if kind in SEQUENCES or kind in SETS:
            item = self.of(arguments[0] if arguments else Any)
            # A tuple without a type comes back as a list, which no set takes.
            self.runs_code |= kind in SETS and self.has_any
            return _array(SETS.get(kind) or SEQUENCES[kind], item)
        if kind in MAPPINGS:
            key, value = (*arguments, int)[:2] if arguments else (Any, Any)
            return _mapping(MAPPINGS[kind], self._key(key), self.of(value))
        return _text(kind) or self._named(hint, kind)

    def _annotated(self, hint: Any) -> Form:
        base, *notes = typing.get_args(hint)
        form = self.of(base)
        check = _models.constraints(form.kind, notes)
        if check is None:
            return form

        def write(value: object) -> object:
            data = form.write(value)
            check(form.read(data))
            return data

        # A value that is recorded stays readable when its constraints get stricter.
        read = (lambda data: check(form.read(data))) if self._use == "input" else form.read
        return Form(write, read, form.kind, form.names)

    def _key(self, hint: Any) -> Form:
        form = self.of(hint)
        if form is ANY and self._use == "table":
            # The program itself reads the keys again, and would not find a number among the texts.
            return SCALARS[str]
        if form.names is not None or issubclass(form.kind, (*ARRAYS, dict)):
            raise TypeError(f"the keys of a dict are texts in JSON, so they cannot be {hint!r}")
        return form

    def _named(self, hint: Any, kind: Any) -> Form:
        """The form of a class, or of an alias from the statement `type`."""
        key = f"{id(kind)} {hint!r} {[id(it) for it in typing.get_args(hint) if isinstance(it, type)]}"
        if key in self._known:
            return self._known[key]

        form = self._known[key] = Form(lambda value: form.write(value), lambda data: form.read(data))
        try:
            made = self._make_named(hint, kind)
        except TypeError:
            del self._known[key]
            raise
        form.write, form.read, form.kind, form.names = made.write, made.read, made.kind, made.names
        return form

    def _make_named(self, hint: Any, kind: Any) -> Form:
        if _hints.is_alias(kind):
            names = getattr(sys.modules.get(kind.__module__), "__dict__", {})
            values = dict(zip(kind.__type_params__, typing.get_args(hint), strict=False))
            return self.of(_hints.bind(_hints.resolve(kind.__value__, names), values))
        if isinstance(kind, enum.EnumType):
            return _enum(kind)
        if _hints.is_typed_dict(kind):
            return self._typed_dict(hint, kind)
        if hasattr(kind, "model_validate_json") or _models.is_of_pydantic(kind):
            model = _models.Model(hint, shows_secrets=self._use != "result")
            return Form(model.write, model.read, kind, model.names)
        if isinstance(kind, type) and dataclasses.is_dataclass(kind):
            return self._dataclass(hint, kind)
        if hasattr(kind, "_fields"):
            hints = _hints.hints_of_fields(hint)
            return _tuple(kind, [self.of(hints.get(name, Any)) for name in kind._fields])
        raise TypeError(f"{hint!r} has no form in JSON; use a dataclass, a pydantic model, or bytes alone")

    def _fields(self, kind: type, hints: dict[str, Any], names: Iterable[str]) -> dict[str, Form]:
        forms = {}
        for name in names:
            try:
                forms[name] = self.of(hints[name])
            except TypeError as error:
                raise TypeError(f"{kind.__name__}.{name}: {error}") from None
        return forms

    def _typed_dict(self, hint: Any, kind: Any) -> Form:
        hints = _hints.hints_of_fields(hint)
        forms = self._fields(kind, hints, hints)
        # The class itself cannot see `Required` and `NotRequired` in a text.
        marked = {name: _requirement(it) for name, it in hints.items()}
        required = [
            name
            for name in hints
            if marked[name] or (marked[name] is None and name in kind.__required_keys__)
        ]
        recorded = [name for name in required if name in kind.__required_keys__]

        def write(value: Any) -> object:
            members = _members(value, kind.__name__)
            for name in members.keys() - forms.keys():
                raise Mismatch(f"{kind.__name__} has no such field, so it would be lost").within(name)
            _demand(required, members)
            data = {}
            try:
                for name, part in members.items():
                    data[name] = forms[name].write(part)
            except Mismatch as mismatch:
                raise mismatch.within(name) from None
            return data

        return Form(
            write,
            _object_reader(dict, forms, required if self._use == "input" else recorded),
            dict,
            frozenset(forms),
        )

    def _dataclass(self, hint: Any, kind: Any) -> Form:
        fields, hints = dataclasses.fields(kind), _hints.hints_of_fields(hint)
        given = self._fields(kind, hints, [field.name for field in fields if field.init])
        required = [
            it.name for it in fields if it.init and it.default is it.default_factory is dataclasses.MISSING
        ]
        read = _object_reader(kind, given, required)

        later = {}
        for name in (field.name for field in fields if not field.init):
            try:
                later[name] = self.of(hints[name])
            except TypeError:
                # The class has to make such a field by itself, so it is written only for other readers.
                later[name] = Form(self.of(Any).write, _refuse)
        # The class computes such a field, so a caller has no say in it.
        if later and self._use != "input":
            read = functools.partial(_read_with_later_fields, read, later)
        self.runs_code |= bool(later) or _has_own_code(kind, hints)
        writers = [(field.name, (given | later)[field.name].write) for field in fields]

        def write(value: Any) -> object:
            if type(value) is not kind:
                return _write_other_class(value, kind, form)
            data = {}
            try:
                for name, write_field in writers:
                    data[name] = write_field(getattr(value, name))
            except Mismatch as mismatch:
                raise mismatch.within(name) from None
            return data

        form = Form(write, read, kind, frozenset(given | later))
        return form


# Single values


def _reader_of(kind: type) -> Convert:
    def read(data: object) -> object:
        if type(data) is kind:
            return data
        raise expected("None" if kind is types.NoneType else kind.__name__, data)

    return read


def _as_json_of(read: Convert, value: object, what: str) -> Any:
    """The JSON of a value of another class, if `read` takes it."""
    with contextlib.suppress(ValueError):
        read(data := as_json(value))
        return data
    raise expected(what, value)


def _is_number(value: object) -> bool:
    return isinstance(value, numbers.Real | Decimal)


def _write_int(value: Any) -> object:
    if type(value) is int:
        return value
    # A database gives a Decimal for a sum, and numpy has its own integers.
    if _is_number(value):
        with contextlib.suppress(ValueError, OverflowError):
            if int(value) == value:
                return int(value)
    return _as_json_of(SCALARS[int].read, value, "int")


def _write_float(value: Any) -> object:
    if type(value) is float and math.isfinite(value):
        return value
    if _is_number(value):
        with contextlib.suppress(ValueError, OverflowError):
            if math.isfinite(value) and float(value) == value:
                return value if type(value) is int else float(value)
        raise expected("a finite float", value)
    return _as_json_of(_read_float, value, "float")


def _read_float(data: object) -> object:
    if type(data) is float:
        return data
    if type(data) is int:
        return float(data)
    raise expected("float", data)


def _exact(kind: type) -> Form:
    read, name = _reader_of(kind), "None" if kind is types.NoneType else kind.__name__
    return Form(lambda value: value if type(value) is kind else _as_json_of(read, value, name), read, kind)


SCALARS: dict[object, Form] = {
    types.NoneType: _exact(types.NoneType),
    bool: _exact(bool),
    str: _exact(str),
    int: Form(_write_int, _reader_of(int), int),
    float: Form(_write_float, _read_float, float),
}


def _text(kind: Any) -> Form | None:
    """The form of a class whose values are texts in JSON."""
    to_text: Callable[[Any], str]
    from_text: Callable[[str], object]
    if kind in (datetime, time):
        to_text, from_text = _times.write_time, functools.partial(_times.read_time, kind)
    elif kind is date:
        to_text, from_text = date.isoformat, date.fromisoformat
    elif kind is timedelta:
        to_text, from_text = _times.write_duration, _times.read_duration
    elif isinstance(kind, type) and issubclass(kind, TEXTS):
        to_text, from_text = str, kind
    else:
        return None

    def read(data: object) -> object:
        if type(data) is not str:
            raise expected(f"{kind.__name__} as a text", data)
        try:
            return from_text(data)
        except ArithmeticError:
            raise expected(kind.__name__, data) from None
        except ValueError as error:
            raise Mismatch(f"{expected(kind.__name__, data)}: {error}") from None

    def write(value: Any) -> object:
        if kind is Decimal and type(value) is int:
            return str(value)
        if type(value) is str:
            read(value)
            return value
        if not isinstance(value, kind) or (kind is date and isinstance(value, datetime)):
            raise expected(kind.__name__, value)
        try:
            text = to_text(value)
        except ValueError as error:
            raise Mismatch(str(error)) from None
        # A subclass may hold more, as the times of pandas do.
        if type(value) is not kind and read(text) != value:
            raise Mismatch("it would be read back as another value")
        return text

    return Form(write, read, kind)


def _literal(choices: tuple[object, ...]) -> Form:
    by_text = {text_of(choice): choice for choice in reversed(choices)}
    texts = {choice for choice in by_text.values() if type(choice) is str}

    def read(data: object) -> object:
        if type(data) is str and data in texts:
            return data
        if (text := text_of(data)) in by_text:
            return by_text[text]
        raise expected(f"one of {text_of(choices)}", data)

    def write(value: object) -> object:
        read(data := value if type(value) is str else as_json(value))
        return data

    kinds = {type(choice) for choice in choices}
    return Form(write, read, kinds.pop() if len(kinds) == 1 else object)


def _enum(kind: Any) -> Form:
    def read(data: object) -> object:
        with contextlib.suppress(ValueError):
            return kind(data)
        # The value of a member may be no JSON itself, such as a tuple.
        for member in kind:
            with contextlib.suppress(Mismatch):
                if as_json(member) == data:
                    return member
        raise expected(f"a value of {kind.__name__}", data)

    def write(value: Any) -> object:
        if type(value) is kind and type(value.value) in (str, int):
            return value.value
        back = read(data := as_json(value))
        if isinstance(value, enum.Enum) and back != value:
            raise expected(kind.__name__, value)
        return data

    return Form(write, read, kind)


# Unions


def _union(members: list[Form], *, has_any: bool) -> Form:
    others = [member for member in members if member.kind is not types.NoneType]
    if len(others) == 1:
        [other] = others
        write_other, read_other = other.write, other.read
        return Form(
            lambda value: None if value is None else write_other(value),
            lambda data: None if data is None else read_other(data),
        )

    def write(value: object) -> object:
        own = [
            it for it in members if isinstance(value, it.kind) or (it.kind is float and type(value) is int)
        ]
        errors = []
        for member in sorted(own, key=lambda it: (type(value) is not it.kind, it.kind is object)) or members:
            try:
                data = member.write(value)
            except Mismatch as mismatch:
                errors.append(mismatch)
                continue

            reader, back = _choose(members, as_json(data) if has_any else data)
            if (reader is member and not (member is ANY and errors)) or back == value or not own:
                return data
            raise Mismatch(
                f"this {type(value).__name__} would be read back as another type of its union, which has "
                "the same JSON; tell them apart, as by a field with a Literal"
            )
        raise errors[0] if len(errors) == 1 else Mismatch("; or ".join(map(str, errors)))

    return Form(write, lambda data: _choose(members, data)[1])


def _choose(members: list[Form], data: object) -> tuple[Form, object]:
    """The first member that fits. A class with fields gives way to one that skips fewer of the object's."""
    best: tuple[int, Form, object] | None = None
    errors = []
    for member in members:
        skipped = len(data.keys() - member.names) if member.names is not None and type(data) is dict else 0
        if best and (member.names is None or skipped >= best[0]):
            continue
        try:
            best = skipped, member, member.read(data)
        except (ValueError, ArithmeticError) as error:
            errors.append(str(error))
            continue
        if skipped == 0:
            break
    if best is None:
        raise Mismatch("; or ".join(errors))
    return best[1:]


# Arrays


def _convert_items(convert: Convert, items: Iterable[object]) -> list[Any]:
    done: list[Any] = []
    try:
        for item in items:
            done.append(convert(item))
    except Mismatch as mismatch:
        raise mismatch.within(len(done)) from None
    return done


def _array(kind: Any, item: Form) -> Form:
    write_item, read_item, is_set = item.write, item.read, kind in SETS

    def write(value: object) -> object:
        if not isinstance(value, ARRAYS):
            raise expected(kind.__name__, value)
        items = list(value) if item is ANY else _convert_items(write_item, value)
        if isinstance(value, set | frozenset):
            items.sort(key=lambda it: text_of(it if item is not ANY else as_json(it)))
        elif is_set and len(read(as_json(items))) < len(items):
            raise Mismatch("a set would lose the items that are repeated")
        return items

    def read(data: object) -> Any:
        if type(data) is not list:
            raise expected("list", data)
        items = data if item is ANY else _convert_items(read_item, data)
        try:
            return items if kind is list else kind(items)
        except TypeError as error:
            raise Mismatch(str(error)) from None

    return Form(write, read, kind)


def _tuple(kind: Any, forms: list[Form]) -> Form:
    def convert(converters: list[Convert], items: object) -> list[Any]:
        if not isinstance(items, list | tuple):
            raise expected("list", items)
        if len(items) != len(converters):
            raise Mismatch(f"expected {len(converters)} items, got {len(items)}")
        remaining = iter(converters)
        return _convert_items(lambda item: next(remaining)(item), items)

    writers, readers = [form.write for form in forms], [form.read for form in forms]
    make = tuple if kind is tuple else lambda items: kind(*items)
    return Form(functools.partial(convert, writers), lambda data: make(convert(readers, data)), kind)


# Objects


def _members(value: Any, what: str) -> abc.Mapping[Any, Any]:
    """A dataclass or a model may stand for a dict."""
    if type(value) is dict or isinstance(value, abc.Mapping):
        return value
    if hasattr(value, "model_dump") or dataclasses.is_dataclass(type(value)):
        members = plain(value)
        if isinstance(members, dict):
            return members
    raise expected(what, value)


def _mapping(kind: Any, key: Form, item: Form) -> Form:
    write_item, read_item = item.write, item.read
    has_texts = key is ANY or key is SCALARS[str]
    is_plain = has_texts and item is ANY and kind is dict

    def read_key(name: str) -> object:
        if key is SCALARS[int]:
            with contextlib.suppress(ValueError):
                return int(name)
        try:
            return key.read(name)
        except Mismatch:
            with contextlib.suppress(ValueError):
                return key.read(parse(name))
            raise

    def write_key(value: object) -> str:
        data = as_json(value) if key is ANY else key.write(value)
        if isinstance(data, list | dict):
            raise expected("a key that is a text or a number in JSON", value)
        name = data if type(data) is str else text_of(data)
        if name is not data and key is not ANY and read_key(name) != key.read(data):
            raise Mismatch("the key would be read back as another one")
        return name

    def write(value: object) -> object:
        if is_plain and type(value) is dict and set(map(type, value)) <= {str}:
            return value
        members, data = _members(value, "dict"), {}
        try:
            for name, part in members.items():
                text = name if has_texts and type(name) is str else write_key(name)
                if text in data:
                    raise Mismatch(
                        "two keys are the same text in JSON; give the keys a type, as in dict[int, str]"
                    )
                data[text] = write_item(part)
        except Mismatch as mismatch:
            raise mismatch.within(str(name)) from None
        return data

    def read(data: object) -> object:
        if type(data) is not dict:
            raise expected("dict", data)
        if is_plain:
            return data
        value = kind()
        try:
            for name, part in data.items():
                value[name if has_texts else read_key(name)] = read_item(part)
        except Mismatch as mismatch:
            raise mismatch.within(name) from None
        return value

    return Form(write, read, kind)


def _demand(required: list[str], members: abc.Mapping[str, object]) -> None:
    for name in required:
        if name not in members:
            raise Mismatch(f"the field {name} is missing")


def _object_reader(make: Any, forms: dict[str, Form], required: list[str]) -> Convert:
    readers = [(name, form.read) for name, form in forms.items()]

    def read(data: object) -> object:
        if type(data) is not dict:
            raise expected("dict", data)
        _demand(required, data)
        members = {}
        try:
            for name, read_field in readers:
                if name in data:
                    members[name] = read_field(data[name])
        except Mismatch as mismatch:
            raise mismatch.within(name) from None
        return make(**members)

    return read


def _requirement(hint: Any) -> bool | None:
    """Whether a hint says that its key is required, or that it is not."""
    while (name := _hints.qualifier(hint)) or typing.get_origin(hint) is typing.Annotated:
        if name in ("Required", "NotRequired"):
            return name == "Required"
        hint = typing.get_args(hint)[0]
    return None


def _refuse(data: object) -> object:
    raise Mismatch("the type has no form in JSON")


def _read_with_later_fields(read: Convert, later: dict[str, Form], data: Any) -> object:
    """`later` has the fields with `init=False`. One that does not fit keeps what the class has given it."""
    value = read(data)
    for name in later.keys() & data.keys():
        with contextlib.suppress(Mismatch):
            object.__setattr__(value, name, later[name].read(data[name]))
    return value


def _has_own_code(kind: Any, hints: dict[str, Any]) -> bool:
    """Whether a dataclass may hold anything but what it is given."""
    is_generated = getattr(getattr(kind.__init__, "__code__", None), "co_filename", "") == "<string>"
    members = [getattr(kind, field.name, None) for field in dataclasses.fields(kind)]
    return (
        not is_generated
        or hasattr(kind, "__post_init__")
        or (kind.__setattr__ is not object.__setattr__ and not kind.__dataclass_params__.frozen)
        or any(isinstance(hint, dataclasses.InitVar) for hint in hints.values())
        or any(hasattr(it, "__set__") and not isinstance(it, types.MemberDescriptorType) for it in members)
    )


def _write_other_class(value: object, kind: type, form: Form) -> object:
    """A dict may stand for a dataclass. A subclass may not, because it would come back as its base."""
    if isinstance(value, kind):
        raise Mismatch(
            f"this {type(value).__name__} would be read back as {kind.__name__}; name both in a union"
        )
    if not isinstance(value, dict):
        raise expected(kind.__name__, value)
    data = as_json(value)
    check_same(dict.fromkeys(data), dict.fromkeys(form.names or ()))
    form.read(data)
    return data
