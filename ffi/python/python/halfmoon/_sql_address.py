"""The address of a database, with the defaults that it has in Rust. No error quotes its password."""

import os
import re
import ssl
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from halfmoon._errors import Retry

FORM = "postgres://USER:PASSWORD@HOST:PORT/DATABASE"
ESCAPES = "in a name or a password of the address, write `@` as %40, `/` as %2F, and `?` as %3F"
URL = re.compile(r"postgres(?:ql)?://(.*)", re.IGNORECASE | re.DOTALL)
# How long a host may take to accept a connection, unless the address says otherwise.
CONNECT_TIMEOUT_S = 5
# Where systems keep their authorities. The OpenSSL in `psycopg[binary]` knows none of these places.
AUTHORITIES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem")


class Address:
    def __init__(self, secret: str, text: str) -> None:
        text = text.lstrip("\ufeff").strip()
        url = URL.fullmatch(text)
        # libpq may take a part of such a password for a name, and its errors would show it.
        self._is_ambiguous = bool(url and re.search("[@/?]", url[1].rpartition("@")[0]))
        if url:
            text = "postgres://" + re.sub(r"(?<=[?&])keepalives_retries=", "keepalives_count=", url[1])

        wrong = f"the secret {secret} is no address of PostgreSQL: "
        try:
            given = conninfo_to_dict(text)
        except psycopg.Error as error:
            unknown = re.search(r'query parameter: "(\w+)"', str(error))
            why = f"the option `{unknown[1]}` is unknown" if unknown else f"it is not of the form {FORM}"
            raise Retry(wrong + self.safe(why)) from None
        if not re.fullmatch("[0-9, ]*", str(given.get("port", ""))):
            raise Retry(wrong + self.safe("invalid value for option `port`"))

        defaults = {"connect_timeout": CONNECT_TIMEOUT_S, "fallback_application_name": "halfmoon"}
        self.options: dict[str, Any] = defaults | given | _tls(given) | {"client_encoding": "UTF8"}

    def safe(self, why: str) -> str:
        """The reason why a connection has failed, unless it could have a part of the password."""
        return ESCAPES if self._is_ambiguous else why


def _tls(given: dict[str, Any]) -> dict[str, str]:
    """`verify-full` trusts the authorities of the machine, unless the address names others."""
    root = given.get("sslrootcert") or os.environ.get("PGSSLROOTCERT")
    mode = given.get("sslmode", "verify-full" if root == "system" else "").lower()
    options = {"sslmode": mode} if mode else {}
    has_own = os.path.exists(os.path.expanduser("~/.postgresql/root.crt"))
    if mode == "verify-full" and (root == "system" or not (root or has_own)):
        files = [ssl.get_default_verify_paths().cafile, *AUTHORITIES]
        options["sslrootcert"] = next((it for it in files if it and os.path.exists(it)), "system")
    return options
