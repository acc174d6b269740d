"""Type hints as people write them: as texts, with type variables, and from `typing_extensions`."""

import contextlib
import inspect
import sys
import types
import typing
from collections.abc import Callable, Mapping
from typing import Any

# The variables that a hint in a text may name.
Names = Mapping[str, Any]


def resolve(hint: object, names: Names) -> Any:
    """Replaces the texts in a hint by what they name."""
    if hint is None or hint is Any or isinstance(hint, type):
        return hint
    holder = types.SimpleNamespace(__annotations__={"it": hint})
    try:
        return typing.get_type_hints(holder, {}, names, include_extras=True)["it"]
    except NameError as error:
        raise _unknown(error) from None


def hint_of(function: Callable[..., Any], name: str) -> Any:
    """The hint of a parameter, or of `return`. The other hints may name types that were never imported."""
    hint = getattr(function, "__annotations__", {}).get(name, Any)
    if hint is None or hint is Any or isinstance(hint, type):
        return hint
    inner = inspect.unwrap(function)
    return resolve(hint, {**getattr(inner, "__globals__", {}), **enclosed(inner)})


def enclosed(function: Callable[..., Any]) -> Names:
    """The variables that a function takes from the functions around it."""
    names = {}
    for at, cell in enumerate(getattr(function, "__closure__", None) or ()):
        # A variable may have no value yet.
        with contextlib.suppress(ValueError):
            names[function.__code__.co_freevars[at]] = cell.cell_contents
    return names


def names_of_caller() -> Names:
    """The variables of the first module outside this package that is on the stack."""
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    return frame.f_globals


def hints_of_fields(hint: Any) -> dict[str, Any]:
    """The hints of the fields of a class, or of a generic class with its arguments."""
    kind = typing.get_origin(hint) or hint
    # pydantic checks the constraints of its own dataclasses.
    extras = not hasattr(kind, "__pydantic_validator__")
    try:
        try:
            hints = typing.get_type_hints(kind, include_extras=extras)
        except NameError:
            hints = typing.get_type_hints(kind, localns={kind.__name__: kind}, include_extras=extras)
    except NameError as error:
        raise _unknown(error) from None
    return hints | _bound_fields(hint, hints)


def _bound_fields(hint: Any, hints: dict[str, Any]) -> dict[str, Any]:
    """Each class gives its own type variables their values, so `T` may differ between it and its base."""
    kind = typing.get_origin(hint) or hint
    if not isinstance(kind, type):
        return {}
    values = dict(zip(getattr(kind, "__parameters__", ()), typing.get_args(hint), strict=False))
    bound = {name: bind(hints[name], values) for name in inspect.get_annotations(kind) if name in hints}

    inherited: dict[str, Any] = {}
    for base in reversed(vars(kind).get("__orig_bases__", kind.__bases__)):
        inherited |= _bound_fields(bind(base, values), hints)
    # A TypedDict lists the fields of its bases as its own.
    return bound | inherited if is_typed_dict(kind) else inherited | bound


def bind(hint: Any, values: Mapping[Any, Any]) -> Any:
    """Replaces the type variables in a hint."""
    if isinstance(hint, typing.TypeVar):
        return values.get(hint, hint)
    variables = getattr(hint, "__parameters__", ())
    if not values or not variables or typing.get_origin(hint) in (None, typing.Generic, typing.Protocol):
        return hint
    return hint[tuple(values.get(variable, variable) for variable in variables)]


def is_typed_dict(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__required_keys__")


def is_alias(hint: object) -> bool:
    """Whether a hint comes from the statement `type`."""
    return type(hint).__name__ == "TypeAliasType"


def is_union(hint: object) -> bool:
    return typing.get_origin(hint) in (typing.Union, types.UnionType)


def qualifier(hint: object) -> str | None:
    """The name of a wrapper that says something about a field, and nothing about its values."""
    name = getattr(typing.get_origin(hint), "_name", None)
    return name if name in ("Required", "NotRequired", "ReadOnly", "Final") else None


def _unknown(error: NameError) -> TypeError:
    return TypeError(
        f"a type hint names {error.name}, which its module does not have when the program runs; define or "
        "import it at the top level, and not under TYPE_CHECKING"
    )
