"""Filters for the playbooks. A `cluster` is the answer of `halfmoon node list --json`."""

import re
import socket
from typing import Any

# A storage node that works may be this many records behind the others for a moment.
BEHIND_MAX = 10_000
# The most engines of a host. The sequencer sends every record to each engine, and each one keeps the log.
ENGINES_MAX = 8
# A busy engine needs a processor for its main thread, and about three for HTTP and for functions.
PROCESSORS_PER_ENGINE = 4


def engine_count(wanted: int | str, installed: int, processors: int | str) -> int:
    """How many engines a host is to have. `wanted` is the variable `halfmoon_engines`."""
    text = str(wanted).strip().lower()
    if text == "auto":
        return installed or min(max(int(processors) // PROCESSORS_PER_ENGINE, 1), ENGINES_MAX)
    return int(text)


def engine_names(count: int | str) -> list[str]:
    """The names of this many engines of one host."""
    return [f"engine{number}" if number > 1 else "engine" for number in range(1, int(count) + 1)]


def engine_ports(first: int | str) -> dict[str, int]:
    """The port of each engine that a host can have."""
    return {name: int(first) + index for index, name in enumerate(engine_names(ENGINES_MAX))}


def numbers(host_id: int | str) -> dict[str, int]:
    """The number of each node that a host can have. Its last two digits are the host_id."""
    in_order = ["storage", "sequencer", *engine_names(ENGINES_MAX)]
    return {"etcd": int(host_id)} | {name: 100 * index + int(host_id) for index, name in enumerate(in_order)}


def role_of(name: str) -> str:
    """The role of the node with this name."""
    return name.rstrip("0123456789")


def holder(name: str, host_id: int | str) -> str:
    """The name in the certificate of a node, such as `engine-301`."""
    return f"{role_of(name)}-{numbers(host_id)[name]}"


def is_back(cluster, role, number):
    """Whether a node that was restarted works again, so that the next one may stop."""
    nodes = cluster["nodes"]
    node = next((node for node in nodes if (node["role"], node["node"]) == (role, int(number))), None)
    if node is None:
        return False
    if node["state"] == "spare":
        return True
    if node["state"] != "up":
        return False

    if role != "storage":
        return True
    storage = [other for other in nodes if (other["role"], other["state"]) == ("storage", "up")]
    highest = max(other.get("watermark", 0) for other in storage)
    return node.get("watermark", 0) + BEHIND_MAX >= highest


def needed_first(cluster: dict[str, Any], stopping: list[int]) -> list[str]:
    """The nodes for whose absence the nodes with these numbers must not stop, each as a text.

    A quorum of the members has to go on, a sequencer, and an engine. A cluster that is too small for that needs
    all its other nodes of the role.
    """
    reasons = []
    for role in ("storage", "sequencer", "engine"):
        states = {node["node"]: node["state"] for node in cluster["nodes"] if node["role"] == role}
        all_numbers = cluster["members"] if role == "storage" else list(states)
        if all(states.get(number, "down") == "down" for number in all_numbers if number in stopping):
            continue
        others = [number for number in all_numbers if number not in stopping]
        absent = [number for number in others if not is_back(cluster, role, number)]
        if len(others) - len(absent) < (len(all_numbers) // 2 + 1 if role == "storage" else 1):
            for number in absent:
                state = states.get(number, "down")
                reasons.append(f"{role} {number} is {'behind' if state == 'up' else state}")
    return reasons


def addresses_of(name: str) -> list[str]:
    """The addresses that a name has on this machine. There are none if only SSH knows the name."""
    try:
        return sorted({str(found[4][0]) for found in socket.getaddrinfo(str(name), None)})
    except (OSError, UnicodeError):
        return []


def not_up(cluster):
    """The nodes that should work and do not, each as a text such as `storage 1 is down`."""
    missing = [node for node in cluster["nodes"] if node["state"] in ("down", "copying")]
    return ["%s %d is %s" % (node["role"], node["node"], node["state"]) for node in missing]


def without_host(cluster, host_ids):
    """The numbers of nodes that do not answer and whose hosts are not in the inventory any more."""
    silent = {node["node"] for node in cluster["nodes"] if node["address"] and not node["answers"]}
    # The last two digits of a node's number are the host_id: see halfmoon_numbers.
    return sorted(number for number in silent if number % 100 not in host_ids)


def to_add(cluster: dict[str, Any], host_ids: list[int], wanted: int) -> list[int]:
    """The nodes that `node add` is run for: the members that still copy, and the spares that are missing."""
    states = {node["node"]: node["state"] for node in cluster.get("nodes", []) if node["role"] == "storage"}
    missing = max(0, wanted - len(cluster.get("members", [])))
    spares = [number for number in host_ids if states.get(number) == "spare"][:missing]
    # An earlier run may have been interrupted. The next member can be added once the last one is whole.
    copying = [number for number, state in states.items() if state == "copying"]
    return copying + spares if spares else []


def certificates(text: str) -> list[str]:
    """The certificates in the text of a PEM file. Equal ones have equal texts, whatever their line ends."""
    bodies = re.findall("-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", text, re.DOTALL)
    lines = ("\n".join(body.split()) for body in bodies)
    return [f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n" for body in lines]


def rdma_variables(settings: dict[str, Any]) -> list[str]:
    """The settings of RDMA as variables of the environment."""
    return [f"HALFMOON_{name.upper()}={value}" for name, value in settings.items() if name.startswith("rdma_")]


def with_port(host: str, port: int) -> str:
    """A name or address with a port. An IPv6 address gets brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def at(places: list[str], names: list[str]) -> list[str]:
    """Those of the URLs, or of the texts HOST:PORT, whose host has one of these names."""
    return [place for place in places if place.split("//")[-1].rpartition(":")[0].strip("[]") in names]


class FilterModule:
    """Names the filters for Ansible."""

    def filters(self):
        return {
            "halfmoon_addresses_of": addresses_of,
            "halfmoon_at": at,
            "halfmoon_certificates": certificates,
            "halfmoon_engine_count": engine_count,
            "halfmoon_engine_names": engine_names,
            "halfmoon_engine_ports": engine_ports,
            "halfmoon_holder": holder,
            "halfmoon_is_back": is_back,
            "halfmoon_needed_first": needed_first,
            "halfmoon_not_up": not_up,
            "halfmoon_numbers": numbers,
            "halfmoon_rdma_variables": rdma_variables,
            "halfmoon_role": role_of,
            "halfmoon_to_add": to_add,
            "halfmoon_with_port": with_port,
            "halfmoon_without_host": without_host,
        }
