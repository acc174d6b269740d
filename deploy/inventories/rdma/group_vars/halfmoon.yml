halfmoon_rdma: true

# The network's priority and class for RDMA: see docs/operating/rdma.md.
halfmoon_settings:
  rdma_service_level: 3
  rdma_traffic_class: 104

# A sequencer with a machine of its own need not sleep.
halfmoon_role_settings:
  sequencer: {polling: busy}
