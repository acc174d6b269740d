# The settings of a Prometheus that watches the nodes in targets.yml.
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
    # Prometheus reads this file again when it changes.
    file_sd_configs:
      - files: [targets.yml]

  # There is no job for etcd. Its metrics need a certificate, with which Prometheus could also change the
  # metadata. `halfmoon_metadata_answers` shows whether etcd answers.
