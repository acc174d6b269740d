# Runs `halfmoon` with `backup_arguments`, and with the keys of the bucket. The result is in `backup_ran`.
- name: Run a command that has the keys of the bucket
  block:
    - name: Write the keys into a file that only root reads
      ansible.builtin.template: {src: environment.j2, dest: /run/halfmoon-backup.env, mode: "0600"}
      diff: false
      changed_when: false

    - name: "Run halfmoon {{ backup_arguments | first }}"
      ansible.builtin.command:
        argv: "{{ backup_launcher + ['/usr/bin/halfmoon'] + backup_arguments + ['--json', '--meta=' ~ halfmoon_meta] }}"
      register: backup_ran
      changed_when: (backup_ran.stdout | default('{}', true) | from_json).filled | default(true)
      vars:
        # Ansible's own way to set variables would put them on the command line of sudo, which logs it.
        backup_launcher: [systemd-run, --quiet, --collect, --pipe, --wait, --same-dir, --property=EnvironmentFile=/run/halfmoon-backup.env]
  always:
    - name: Remove the keys
      ansible.builtin.file: {path: /run/halfmoon-backup.env, state: absent}
      changed_when: false
