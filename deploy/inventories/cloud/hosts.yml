# Virtual machines of a cloud, without RDMA. Put the storage nodes into three zones. A fourth host has only an
# engine: add as many of these as you need.
#
# `address`: the private address, which all other hosts reach.
# `ansible_host`: the public address or name. Open port 22 there for SSH, and port 8080 for callers.
# `host_id`: a number of your choice from 1 to 99. Never use it again for another host.
halfmoon:
  hosts:
    zone-a: {ansible_host: 203.0.113.1, address: 10.0.1.10, host_id: 1}
    zone-b: {ansible_host: 203.0.113.2, address: 10.0.2.10, host_id: 2}
    zone-c: {ansible_host: 203.0.113.3, address: 10.0.3.10, host_id: 3}
    worker: {ansible_host: 203.0.113.4, address: 10.0.1.11, host_id: 4}
  children:
    etcd: {hosts: {zone-a: {}, zone-b: {}, zone-c: {}}}
    storage: {hosts: {zone-a: {}, zone-b: {}, zone-c: {}}}
    sequencer: {hosts: {zone-a: {}, zone-b: {}, zone-c: {}}}
    engine: {hosts: {zone-a: {}, zone-b: {}, zone-c: {}, worker: {}}}
