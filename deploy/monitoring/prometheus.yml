# An example for a cluster on three machines, each with a storage node, a sequencer and an engine.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

# Where your Alertmanager is, which sends the alerts to people.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: [10.0.0.9:9093]

scrape_configs:
  # The alerts and the dashboard ask for a job of this name.
  - job_name: halfmoon
    # Copy ca.pem and prometheus.token to the directory of this file. The token needs the right `metrics`. For
    # a cluster that was founded without authentication, remove the next three lines.
    scheme: https
    tls_config: { ca_file: ca.pem }
    authorization: { credentials_file: prometheus.token }
    static_configs:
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

  # There is no job for etcd. Its metrics need a certificate, with which Prometheus could also change the
  # metadata. `halfmoon_metadata_answers` shows whether etcd answers.
