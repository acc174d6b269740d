# Makes a new cluster from a backup, on hosts without a cluster. Name the backup with `-e backup_source=`,
# using the location that backup.yml has printed. If the backup is in a directory, all storage hosts need that
# directory. If it is in a bucket, set `backup_environment` as for backup.yml. If the backup has
# unfinished calls or schedules, they wait for `halfmoon wake on`. For a trial, add `-e restore_paused=true`.
- name: Check everything before anything changes
  hosts: halfmoon
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: {halfmoon_needed_hosts: "{{ groups.halfmoon }}"}
  roles: [halfmoon]
  tasks:
    - name: Check that the backup is named
      ansible.builtin.assert:
        that: backup_source is defined
        fail_msg: "name the backup with -e backup_source=…"

    - name: Look for the data of a storage node
      ansible.builtin.stat: {path: /var/lib/halfmoon/storage/identity, get_checksum: false}
      register: restore_data

    - name: Read which backup an earlier run has restored here
      ansible.builtin.command: cat /var/lib/halfmoon/restored-from
      register: restore_earlier
      changed_when: false
      # The file is not there before the first run.
      failed_when: false
      check_mode: false

    - name: Refuse a host that has a cluster
      ansible.builtin.assert:
        quiet: true
        that: not restore_data.stat.exists or restore_earlier.stdout == backup_source
        fail_msg: >-
          {{ inventory_hostname }} has the data of a cluster. Restore onto other hosts. Or first run
          `uninstall.yml -e delete_data=true`, which deletes that cluster for good.

    # No backup has the key. Without this check, the playbook would make a new one, which opens no secret.
    - name: Check that this machine has the key of secrets
      ansible.builtin.assert:
        quiet: true
        that: (halfmoon_pki ~ '/secrets.key') is exists or restore_without_secrets_key | bool
        fail_msg: >-
          {{ halfmoon_pki }}/secrets.key is missing, and the secrets in the backup can only be read with it. Copy it
          from the old cluster's directory, or from /etc/halfmoon/engine.secrets.key on one of its hosts. If it is
          lost, or the backup has no secrets, add `-e restore_without_secrets_key=true`, and set all secrets again.
      when: halfmoon_keeps_secrets_key | bool
      run_once: true

- name: Make the cluster
  ansible.builtin.import_playbook: site.yml

- name: Say what is restored
  hosts: storage:&halfmoon
  gather_facts: false
  tasks:
    - name: Show the time of the backup, and what is left to do
      ansible.builtin.debug:
        msg: >-
          {{ restore_done.backup }} has the cluster as it was at {{ restore_done.time }}.{{
          ' The cluster is paused. Calls and schedules wait for `halfmoon wake on`.' if restore_done.paused | default(false) else '' }}
      run_once: true
      when: restore_done is defined
