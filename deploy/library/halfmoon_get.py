#!/usr/bin/python3
"""Gets a page from a node or from etcd.

The module `uri` of ansible-core 2.14 cannot use HTTPS with Python 3.12 or later, as Debian 13 and Ubuntu 24.04
have it.
"""

import http.client
import ssl

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: halfmoon_get
short_description: Get a page over HTTP or HTTPS, and fail unless its status is 200
options:
  host:
    description: The name or address of the server.
    type: str
    required: true
  port:
    description: The port of the server.
    type: int
    required: true
  path:
    description: The path of the page.
    type: str
    required: true
  tls_dir:
    description: A directory with ca.pem, cert.pem and key.pem. Without it, the request is not encrypted.
    type: path
"""
RETURN = """
content:
  description: The text of the page.
  type: str
  returned: success
"""

TIMEOUT_S = 30


def connect(host: str, port: int, tls_dir: str | None) -> http.client.HTTPConnection:
    if not tls_dir:
        return http.client.HTTPConnection(host, port, timeout=TIMEOUT_S)
    context = ssl.create_default_context(cafile=f"{tls_dir}/ca.pem")
    context.load_cert_chain(f"{tls_dir}/cert.pem", f"{tls_dir}/key.pem")
    return http.client.HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "host": {"type": "str", "required": True},
            "port": {"type": "int", "required": True},
            "path": {"type": "str", "required": True},
            "tls_dir": {"type": "path"},
        },
        supports_check_mode=True,
    )
    host, port, path, tls_dir = (module.params[name] for name in ("host", "port", "path", "tls_dir"))

    try:
        connection = connect(host, port, tls_dir)
        connection.request("GET", path)
        answer = connection.getresponse()
        content = answer.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        module.fail_json(msg=f"{host} port {port}: {error}")

    if answer.status != 200:
        module.fail_json(msg=f"{host} port {port}: {path} has the status {answer.status}: {content}")
    module.exit_json(changed=False, content=content)


if __name__ == "__main__":
    main()
