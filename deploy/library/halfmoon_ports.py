#!/usr/bin/python3
"""Listens on the ports of nodes before there are nodes, so that other hosts can try to reach them."""

import os
import socket
import time

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: halfmoon_ports
short_description: Listen on ports until other hosts have tried to reach them
description:
  - A process in the background listens, and ends by itself.
  - Ports on which a program listens already stay as they are.
options:
  address:
    description: An address of this host.
    type: str
    required: true
  ports:
    description: The ports.
    type: list
    elements: int
    required: true
  programs:
    description: Programs that may use the ports already.
    type: list
    elements: str
    required: true
  seconds:
    description: How long to listen.
    type: int
    default: 120
"""
RETURN = """
pid:
  description: The process that listens.
  type: int
  returned: success
address:
  description: The address, for halfmoon_reach.
  type: str
  returned: success
ports:
  description: The ports on which a program listens now, for halfmoon_reach.
  type: list
  returned: success
busy:
  description: What is wrong with the other ports.
  type: list
  returned: success
"""


def listen(address, port):
    """Opens a socket that listens. Returns None if another program uses the port."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((address, port))
    except OSError:
        listener.close()
        return None
    listener.listen(128)
    return listener


def program_at(module, port):
    """The name of the program that listens on a port."""
    _status, output, _errors = module.run_command(["ss", "-Hltnp", "sport = :%d" % port])
    # The output ends with, for example, `users:(("nginx",pid=7,fd=6))`.
    return output.split('(("', 1)[1].split('"', 1)[0] if '(("' in output else "another program"


def keep_open(seconds):
    """Keeps this process's sockets open in a background process, which ends by itself. Returns its pid."""
    reader, writer = os.pipe()
    child = os.fork()
    if child:
        os.close(writer)
        os.waitpid(child, 0)
        return int(os.read(reader, 32))

    # The child starts the process that stays, and ends. So Ansible does not wait for that process.
    os.setsid()
    grandchild = os.fork()
    if grandchild:
        os.write(writer, str(grandchild).encode())
        os._exit(0)

    # Ansible also waits until no process has the outputs of the module open.
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(null, descriptor)
    time.sleep(seconds)
    os._exit(0)


def main():
    module = AnsibleModule(
        argument_spec={
            "address": {"type": "str", "required": True},
            "ports": {"type": "list", "elements": "int", "required": True},
            "programs": {"type": "list", "elements": "str", "required": True},
            "seconds": {"type": "int", "default": 120},
        },
        supports_check_mode=True,
    )
    address, ports = module.params["address"], module.params["ports"]
    # The sockets close when nothing refers to them any more.
    listeners, busy = [], []
    for port in ports:
        listener = listen(address, port)
        if listener:
            listeners.append(listener)
            continue
        program = program_at(module, port)
        if program not in module.params["programs"]:
            busy.append("%d is in use by %s: stop it, or choose another port" % (port, program))

    pid = keep_open(module.params["seconds"])
    module.exit_json(changed=False, pid=pid, address=address, ports=ports, busy=busy)


if __name__ == "__main__":
    main()
