# Makes a new cluster from a backup, on hosts without a cluster. Name the backup with `-e backup_source=`,
# using the location that backup.yml has printed. If the backup is in a directory, all storage hosts need that
# directory. If it is in a bucket, set `backup_environment` as for backup.yml.
- name: Check everything before anything changes
  hosts: halfmoon
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check that the backup is named
      ansible.builtin.assert:
        that: backup_source is defined
        fail_msg: "name the backup with -e backup_source=…"

- name: Make the cluster
  ansible.builtin.import_playbook: site.yml
