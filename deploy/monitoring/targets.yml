# An example for a cluster on three machines, each with a storage node, a sequencer and an engine. Ansible
# writes such a file for its inventory.
- targets:
    # Storage nodes and sequencers, at the address of their `--http`.
    - 10.0.0.1:7111
    - 10.0.0.1:7110
    - 10.0.0.2:7111
    - 10.0.0.2:7110
    - 10.0.0.3:7111
    - 10.0.0.3:7110
    # Engines.
    - 10.0.0.1:8080
    - 10.0.0.2:8080
    - 10.0.0.3:8080
  # Tells clusters apart, if this Prometheus watches several.
  labels: { cluster: main }
