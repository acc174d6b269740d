"""Adds the reference of halfmoon.h and halfmoon.hpp to the page `c`."""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

INCLUDE = Path(__file__).parents[2] / "ffi/c/include"
# Each topic with the names in it. A name belongs to the first topic that fits it.
TOPICS = {
    "Statuses": r"HM_(?!PROTOCOL).*",
    "Programs": r"HM_PROTOCOL.*|hm_(app.*|options|function|serve)",
    "Results and errors": r"hm_(ctx|return|fail.*|retry|error_text|instance|attempt|log)",
    "Objects": r"hm_(read.*|write|delete|scan|page.*|fence)",
    "Values and drafts": r"hm_(value.*|draft.*|write_draft|keep)",
    "Transactions": r"hm_(transaction|body|txn.*)",
    "Calls": r"hm_(call.*|pending|join|spawn.*|key_next_spawn|undo)",
    "Waits": r"hm_(after|sleep|wait|until|resolve|next_round)",
    "Side effects, time and secrets": r"hm_(.*effect|output.*|limit_next|now_ns|random|uuid|secret)",
    "Webhooks": r"hm_(request|respond).*",
    "Tests": r"hm_test.*",
    "Exceptions": r"hm_.*throw.*",
}
# The namespace `detail` of halfmoon.hpp, and the private part of a class.
HIDDEN = r"(?ms)^namespace detail \{.*?^\} // namespace detail$|^private:.*?(?=^\};)"
# A comment, and the class, function or macro after it.
CLASS = r"(?ms)^((?://[^\n]*\n)+)((?:template <class T> )?class (?:\[\[\w+\]\] )?(\w+)[^\n]*\{\n.*?^\};)"
MACRO = r"(?m)^((?://.*\n)+)#define (HALFMOON_TRY\(\.\.\.\))"


def heading(title: str, line: str) -> str:
    return f"{title}\n{line * len(title)}"


def code(language: str, text: str) -> str:
    return f".. code-block:: {language}\n\n{textwrap.indent(text, '   ')}"


def prose(comment: str) -> str:
    text = re.sub(r"(?m)^(/\*| \*(?!/)|//) ?| ?\*/$", "", comment.strip())
    # Sphinx would take `hm_ function` for a link, and a star for emphasis.
    return re.sub(r"_(?!\w)|\*", r"\\\g<0>", text).replace(":\n- ", ":\n\n- ")


def of_c() -> Iterator[str]:
    rules, _, rest = (INCLUDE / "halfmoon.h").read_text().partition("#ifndef")
    yield heading("Rules", "-")
    yield prose(rules[rules.index("Rules") :])

    items: dict[str, list[str]] = {topic: [] for topic in TOPICS}
    for block in rest.split("\n\n"):
        comment, _, declaration = block.partition("*/\n")
        if not comment.startswith("/*"):
            continue
        found = "".join(re.findall(r"(?:#define |struct |\(\*)(\w+)|(\w+)\(", declaration)[0])
        topic = next((topic for topic, names in TOPICS.items() if re.fullmatch(names, found)), None)
        if topic is None:
            raise ValueError(f"{found} has no topic in {__file__}")
        items[topic] += [heading(found, "~"), code("c", declaration), prose(comment + "*/")]

    for topic, parts in items.items():
        yield heading(topic, "-")
        yield from parts


def without_bodies(text: str) -> str:
    """Leaves the declarations of a class. Braces within parentheses belong to a default argument."""
    text = re.sub(r"\)\s+: \w.*?(?= \{(\}| |\n))", ")", text)
    kept, parentheses, braces, at = "", 0, 0, 0
    while at < len(text):
        line = kept.rpartition("\n")[2].lstrip()
        letter, at = text[at], at + 1
        if line.startswith("//"):
            kept += letter
        elif braces > 0:
            braces += {"{": 1, "}": -1}.get(letter, 0)
        elif (
            letter == "{" and parentheses == 0 and not re.match(r"(template <class T> )?(enum )?class ", line)
        ):
            kept, braces = kept.rstrip() + ";", 1
        else:
            kept, parentheses = kept + letter, parentheses + {"(": 1, ")": -1}.get(letter, 0)
    return re.sub(r"(?m)^ *HALFMOON_ON_TEMPORARY.*\n|\n+(?=\n *\};)", "", kept)


def of_cpp() -> Iterator[str]:
    text = (INCLUDE / "halfmoon.hpp").read_text()
    yield heading("C++", "-")
    yield prose(text.partition("#ifndef")[0])
    for comment, macro in re.findall(MACRO, text):
        yield from [heading(macro, "~"), prose(comment)]
    for comment, declaration, name in re.findall(CLASS, re.sub(HIDDEN, "", text)):
        yield from [
            heading(f"halfmoon::{name}", "~"),
            prose(comment),
            code("cpp", without_bodies(declaration)),
        ]


def add_reference(app: object, page: str, source: list[str]) -> None:
    if page == "xtask/site/c":
        source[0] = "\n\n".join([source[0], *of_c(), *of_cpp()]) + "\n"


def setup(app: Any) -> None:
    app.connect("source-read", add_reference)
