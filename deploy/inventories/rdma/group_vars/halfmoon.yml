halfmoon_rdma: true

# These hosts get many engines. Without this, the sequencer and the storage nodes would write to each of them.
halfmoon_forward: true

# The network's priority and class for RDMA: see docs/operating/rdma.md. For InfiniBand, remove both. If it has
# no IPoIB, name the adapter here: `rdma_device: mlx5_0`.
halfmoon_settings:
  rdma_service_level: 3
  rdma_traffic_class: 104

# A sequencer with a machine of its own need not sleep. Its main thread stays on a core near the adapter.
halfmoon_role_settings:
  sequencer: {polling: busy, processor: auto}

# Clients use all engines, and not only the first.
halfmoon_spread: true
