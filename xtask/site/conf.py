"""The settings of Sphinx. The pages stay as a forge shows them, so what a site needs more is added here."""

import os
import re
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
INDEX = ROOT / "docs/README.md"
# The pages that only the site has, by the heading of the index under which they stand.
OWN_PAGES = {"Reference": ["/xtask/site/python", "/xtask/site/rust", "/xtask/site/c"]}

# The reference needs no native module.
sys.path[:0] = [str(ROOT / "ffi/python/python"), str(ROOT / "xtask/site")]

project = html_title = "Halfmoon"
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "c_reference"]
root_doc = "README"
include_patterns = ["*.md", "docs/**", "bench/README.md", "examples/*/README.md", "xtask/site/*.rst"]
exclude_patterns = ["target", "**/target", "**/node_modules", ".*"]
myst_heading_anchors = 4
# Quotes and dashes in the text are often part of a command.
smartquotes = False
# Examples have `…` in the place of what does not matter.
suppress_warnings = ["misc.highlighting_failure"]
highlight_language = "text"

default_role = "code"
autoclass_content = "both"
autodoc_member_order = "bysource"
python_maximum_signature_line_length = 90
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_static_path = ["static"]
html_extra_path = ["root"]
html_css_files = ["site.css"]
html_copy_source = html_show_copyright = False


def navigation() -> str:
    """Each heading of the index becomes a part of the sidebar, with the pages to which it links."""
    parts = []
    for section in INDEX.read_text().split("\n## ")[1:]:
        heading = section.partition("\n")[0]
        links = re.findall(r"\[([^]]+)]\(([^)#]+)\.md\)", section)
        pages = [f"{' '.join(title.split())} </{os.path.normpath(f'docs/{page}')}>" for title, page in links]
        lines = [":hidden:", f":caption: {heading}", "", *pages, *OWN_PAGES.get(heading, [])]
        parts.append("\n".join(["```{toctree}", *lines, "```"]))
    return "\n\n".join(["```{toctree}\n:hidden:\n\nAll pages </docs/README>\n```", *parts])


def adapt(app: object, page: str, source: list[str]) -> None:
    def as_rustdoc_shows(block: re.Match[str]) -> str:
        return "```rust\n" + re.sub(r"(?m)^# .*\n", "", block[1])

    def without_directory(link: re.Match[str]) -> str:
        return f"`{link[1]}`" if ((ROOT / page).parent / link[2]).is_dir() else link[0]

    text = re.sub(r"(?s)```rust[\w,]*\n(.*?```)", as_rustdoc_shows, source[0])
    text = re.sub(r"\[([^]`]+)]\(([^)#]+)\)", without_directory, text)
    source[0] = f"{text}\n{navigation()}\n" if page == root_doc else text


def mark_examples(app: object, kind: str, name: str, it: object, options: object, lines: list[str]) -> None:
    """The text of a module has its example after the first line."""
    if kind == "module":
        end = next((at for at in range(2, len(lines)) if lines[at][:1].isupper()), len(lines))
        lines[2:end] = [".. code-block:: python", "", *(f"    {line}" for line in lines[2:end]), ""]


def setup(app: Any) -> None:
    app.connect("source-read", adapt)
    app.connect("autodoc-process-docstring", mark_examples, priority=400)
