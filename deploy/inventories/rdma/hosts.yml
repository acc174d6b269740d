# Nine machines with adapters for RoCE v2 or InfiniBand. Each runs one role, and etcd is beside the storage nodes.
#
# `address`: the address of the adapter's interface. Only connections between such addresses use RDMA.
# `ansible_host`: the address of another interface, for SSH, callers and Prometheus.
# `host_id`: a number of your choice from 1 to 99. Never use it again for another host.
halfmoon:
  hosts:
    storage1: {ansible_host: 192.168.1.1, address: 10.9.0.1, host_id: 1}
    storage2: {ansible_host: 192.168.1.2, address: 10.9.0.2, host_id: 2}
    storage3: {ansible_host: 192.168.1.3, address: 10.9.0.3, host_id: 3}
    sequencer1: {ansible_host: 192.168.1.11, address: 10.9.0.11, host_id: 11}
    sequencer2: {ansible_host: 192.168.1.12, address: 10.9.0.12, host_id: 12}
    engine1: {ansible_host: 192.168.1.21, address: 10.9.0.21, host_id: 21}
    engine2: {ansible_host: 192.168.1.22, address: 10.9.0.22, host_id: 22}
    engine3: {ansible_host: 192.168.1.23, address: 10.9.0.23, host_id: 23}
    engine4: {ansible_host: 192.168.1.24, address: 10.9.0.24, host_id: 24}
  children:
    etcd: {hosts: {storage1: {}, storage2: {}, storage3: {}}}
    storage: {hosts: {storage1: {}, storage2: {}, storage3: {}}}
    sequencer: {hosts: {sequencer1: {}, sequencer2: {}}}
    engine: {hosts: {engine1: {}, engine2: {}, engine3: {}, engine4: {}}}
