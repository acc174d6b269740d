"""What an engine runs in a bundle: imports the application, and then describes it or serves it."""

import importlib
import os
import sys
from typing import NoReturn

from halfmoon import _attempt, _logging, _native
from halfmoon._app import App
from halfmoon._worker import Worker, watch_functions


def main(bundle: str, entry: str) -> NoReturn:
    """`bundle` is the directory of the bundle. `entry` is `module`, or `module:variable`."""
    _attempt.hide_in_tracebacks(bundle)
    describes = os.environ.get("HALFMOON_DESCRIBE") == "1"
    # Y8. The standard output is for the manifest, and the application may print.
    manifest = os.dup(1)
    if describes:
        os.dup2(2, 1)

    # The application may import the functions that this wraps by their names.
    watch_functions()
    try:
        # Y8. No call comes before the application is imported to its end.
        app = _find_app(entry)
        declared = app._bind()
        if describes:
            with open(manifest, "w") as output:
                output.write(declared.manifest())
            os._exit(os.EX_OK)

        os.close(manifest)
        channels = _native.connect(declared)
        if channels is None:
            raise RuntimeError("a bundle is run by an engine; deploy it with `halfmoon deploy`")
    except BaseException as error:
        print(_attempt.describe(error), file=sys.stderr)
        if isinstance(error, ModuleNotFoundError):
            print("Name each dependency in the block `# /// script`, or in pyproject.toml.", file=sys.stderr)
        # A thread of the application would keep the process from ending.
        os._exit(os.EX_DATAERR)
    _logging.capture()
    Worker(app).serve_process(*channels)


def _find_app(entry: str) -> App:
    module, _, variable = entry.partition(":")
    found = {name: it for name, it in vars(importlib.import_module(module)).items() if isinstance(it, App)}
    if (variable or "app") in found:
        return found[variable or "app"]
    if len(found) == 1 and not variable:
        return found.popitem()[1]
    raise LookupError(f"{module} has no `{variable or 'app'} = hm.App()`")
