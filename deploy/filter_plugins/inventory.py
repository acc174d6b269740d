"""Filters that check an inventory, and find its directory of secrets."""

import difflib
import ipaddress
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

# The words that Ansible's filter `bool` knows. It takes any other word for false.
BOOLEANS = ("true", "false", "yes", "no", "on", "off", "1", "0")
# A name that is at least this similar to that of a variable counts as misspelled.
MISSPELLED = 0.9
ROLES = ("storage", "sequencer", "engine")
# The file in a directory of secrets that names the files of its inventory.
OWNER = "inventory"


def is_list(value: Any) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str)


def is_word(value: Any, pattern: str) -> bool:
    """Whether a text, number or boolean has this form. Options and templates make texts of all of them."""
    return isinstance(value, (str, int)) and re.fullmatch(pattern, str(value), re.IGNORECASE) is not None


def is_address(value: Any) -> bool:
    try:
        ipaddress.ip_address(str(value))
    except ValueError:
        return False
    return "%" not in value


def is_settings(value: Any) -> bool:
    return isinstance(value, Mapping) and None not in value.values()


def between(least: int, most: int):
    return (
        lambda value: is_word(value, "0|[1-9][0-9]*") and least <= int(value) <= most,
        f"a number from {least} to {most}",
    )


def is_tokens(tokens: Mapping[Any, Any]) -> bool:
    return all(
        isinstance(name, str) and is_list(rights) and rights and all(is_word(it, "[^']+") for it in [name, *rights])
        for name, rights in tokens.items()
    )


# The types of argument specifications: a test, and what passes it. Ansible's own check is not enough. It lets
# an empty value pass, and any value that it could convert, but the playbooks get that value as it was.
TYPES = {
    "bool": (lambda value: is_word(value, "|".join(BOOLEANS)), "true or false"),
    "int": (lambda value: is_word(value, "0|[1-9][0-9]*"), "a whole number"),
    "str": (lambda value: isinstance(value, str), "a text"),
    "path": (lambda value: isinstance(value, str) and value.strip() != "", "a path"),
    "list": (lambda value: is_list(value) and all(is_word(it, "(?s).*") or isinstance(it, float) for it in value),
             "a list, such as [a, b]"),
    "dict": (is_settings, "a map with a value for each name, such as {a: 1}"),
    "raw": (lambda value: True, ""),
}

SWITCH = (lambda value: value == "auto" or TYPES["bool"][0](value), "auto, true or false")

# What a specification cannot say. These tests get values of the right type.
FORMS = {
    "address": (is_address, "an IP address"),
    "host_id": between(1, 99),
    "halfmoon_members": between(1, 7),
    "halfmoon_engines": (lambda value: is_word(value, "auto|[1-8]"), "auto, or a number from 1 to 8"),
    "halfmoon_forward": SWITCH,
    "halfmoon_http_everywhere": SWITCH,
    "halfmoon_cluster": (str.strip, "a name"),
    "halfmoon_meta": (str.strip, "the address of an etcd"),
    "halfmoon_names": (lambda names: all(isinstance(it, str) and is_word(it, r"[^\s,]+") for it in names),
                       "a list of names, such as [a.example.com]"),
    "halfmoon_tokens": (is_tokens, "a map of lists of rights, such as {admin: [admin]}"),
    "halfmoon_role_settings": (lambda roles: all(role in ROLES and is_settings(roles[role]) for role in roles),
                               "a map from storage, sequencer or engine to settings"),
    "backup_environment": (lambda values: all(is_word(it, "(?s).*") for it in values.values()), "a map of texts"),
    "backup_keep": between(1, 1_000_000),
    "bench_arguments": (len, "a list that begins with the name of a benchmark"),
    "bench_variants": (lambda variants: all(map(is_settings, variants.values())), "a map from names to settings"),
}
PORT = between(1, 65535)


def unknown_names(names: list[str], options: Mapping[str, Any]) -> Iterator[str]:
    """Other prefixes than `halfmoon` may be those of other playbooks. There, only near misses are refused."""
    for name in names:
        if name in options:
            continue
        is_ours = name.lower().startswith("halfmoon")
        # A name such as `vault_backup_environment` holds the value for one of ours.
        if not is_ours and name.endswith(tuple(f"_{option}" for option in options)):
            continue
        near = difflib.get_close_matches(name.lower(), options, 1, 0.8 if is_ours else MISSPELLED)
        if is_ours or (near and not options[near[0]].get("required")):
            yield f"{name} is not a variable of the playbooks." + (f" Is it {near[0]}?" if near else "")


def wrong_values(values: Mapping[str, Any], options: Mapping[str, Any]) -> Iterator[str]:
    for name, option in options.items():
        if name not in values:
            if option.get("required"):
                yield f"{name} is missing. A host's line is like `host1: {{address: 10.0.0.1, host_id: 1}}`."
            continue
        value, of_type = values[name], TYPES[option["type"]]
        form = FORMS.get(name, PORT if name.endswith("_port") else of_type)
        if not of_type[0](value) or not form[0](value):
            shown = "wrong" if option.get("no_log") else "empty" if value in (None, "") else f"`{value}`"
            yield f"{name} is {shown}, and has to be {form[1]}."


def mistakes(values: Mapping[str, Any], names: list[str], options: Mapping[str, Any]) -> list[str]:
    """What is wrong with a host's variables. Some of the `names` may have no value yet."""
    known = {name: option for name, option in options.items() if name in values or name not in names}
    return [*unknown_names(names, options), *wrong_values(values, known)]


def conflicts(hosts: Mapping[str, Mapping[str, Any]], own: list[str], shared: list[str]) -> list[str]:
    """What is wrong between hosts. Each has its `own` variables, and all agree on the `shared` ones."""

    def plain(value: Any) -> Any:
        word = str(value).lower()
        return BOOLEANS.index(word) % 2 if word in BOOLEANS else str(value) if is_word(value, ".*") else value

    found = []
    for name in own:
        first = {}
        for host, values in hosts.items():
            if values.get(name) is not None and first.setdefault(str(values[name]), host) != host:
                found.append(f"{host} has the same {name} as {first[str(values[name])]}, which is {values[name]}.")
    for name in shared:
        (first, value), *others = [(host, plain(values.get(name))) for host, values in hosts.items()]
        found += [f"{host} has another {name} than {first}." for host, other in others if other != value][:1]
    return found


def owners(directory: str) -> list[str]:
    """The files of the inventory that a directory of secrets belongs to, as far as they still exist."""
    note = Path(directory, OWNER)
    lines = note.read_text(encoding="utf-8").splitlines() if note.is_file() else []
    files = (os.path.realpath(os.path.join(directory, line)) for line in lines)
    return [file for file in files if os.path.isfile(file)]


def other_owners(directory: str, files: list[str]) -> list[str]:
    """The same, but empty if it is the inventory with these files."""
    found = owners(directory)
    return found if set(found).isdisjoint(map(os.path.realpath, files)) else []


def pki_beside(files: list[str], sources: list[str], is_installed: bool) -> str:
    """The directory of secrets of the inventory with these files: `FOLDER.pki`, or `FOLDER.FILE.pki`.

    The second is for a file that shares its folder. But a cluster keeps the first one, if it has had that.
    """
    file = Path(files[0])
    of_folder, of_file = f"{file.parent}.pki", f"{file.parent}.{file.stem}.pki"
    if os.path.exists(of_file) or other_owners(of_folder, files):
        return of_file
    has_had_it = owners(of_folder) or (is_installed and os.path.exists(of_folder))
    is_named = any(os.path.isfile(source) and os.path.samefile(source, file) for source in sources)
    others = (it for it in file.parent.iterdir() if it.is_file() and it.name[0] != "." and str(it) not in files)
    return of_file if is_named and any(others) and not has_had_it else of_folder


class FilterModule:
    """Names the filters for Ansible."""

    def filters(self):
        return {
            "halfmoon_conflicts": conflicts,
            "halfmoon_mistakes": mistakes,
            "halfmoon_other_owners": other_owners,
            "halfmoon_pki_beside": pki_beside,
        }
