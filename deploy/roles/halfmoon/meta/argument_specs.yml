# Every variable that an inventory or `-e` may set. defaults/main.yml says what they mean. tasks/inventory.yml
# checks them once, and more strictly than Ansible would.
argument_specs:
  inventory:
    short_description: The variables of a cluster
    options:
      address: {type: str, required: true}
      host_id: {type: int, required: true}
      halfmoon_package: {type: path}
      halfmoon_authentication: {type: bool}
      halfmoon_forward: {type: raw}
      halfmoon_http_everywhere: {type: raw}
      halfmoon_spread: {type: bool}
      halfmoon_cluster: {type: str}
      halfmoon_pki: {type: path}
      halfmoon_command: {type: path}
      halfmoon_tokens: {type: dict}
      halfmoon_names: {type: list, elements: str}
      halfmoon_members: {type: int}
      halfmoon_engines: {type: raw}
      halfmoon_settings: {type: dict, no_log: true}
      halfmoon_role_settings: {type: dict, no_log: true}
      halfmoon_runtimes: {type: list, elements: str}
      halfmoon_rdma: {type: bool}
      halfmoon_accepted_problems: {type: list, elements: str}
      halfmoon_sequencer_port: {type: int}
      halfmoon_storage_port: {type: int}
      halfmoon_engine_port: {type: int}
      halfmoon_sequencer_metrics_port: {type: int}
      halfmoon_storage_metrics_port: {type: int}
      halfmoon_forward_port: {type: int}
      halfmoon_meta: {type: str}
      halfmoon_start_s: {type: int}
      halfmoon_apt_wait_s: {type: int}
      backup_schedule: {type: str}
      backup_keep: {type: int}
      backup_target: {type: path}
      backup_source: {type: path}
      backup_environment: {type: dict, no_log: true}
      restore_paused: {type: bool}
      restore_without_secrets_key: {type: bool}
      recover_accept_loss: {type: bool}
      recover_paused: {type: bool}
      bench_arguments: {type: list, elements: str}
      bench_host: {type: str}
      bench_report: {type: path}
      bench_variants: {type: dict, no_log: true}
      bench_pairs: {type: bool}
      bench_port: {type: int}
      delete_data: {type: bool}
      removed_host: {type: str}
      undo_tuning: {type: bool}
      upgrade_despite_absent: {type: bool}
      upgrade_full_stop: {type: bool}
