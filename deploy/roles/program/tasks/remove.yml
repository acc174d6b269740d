- name: End scheduled backups
  ansible.builtin.include_role: {name: backup}
  vars: {backup_is_scheduled_here: false}

- name: Undo the tuning
  ansible.builtin.include_role: {name: tuning, tasks_from: remove}

- name: Remove the package
  ansible.builtin.apt: {name: halfmoon, state: absent, lock_timeout: "{{ halfmoon_apt_wait_s }}"}

- name: Remove settings, certificates and tokens
  ansible.builtin.file: {path: "{{ item }}", state: absent}
  loop: "{{ ['/etc/halfmoon', '/var/lib/halfmoon-unchecked'] + halfmoon_pinning_files }}"

- name: Delete the data
  ansible.builtin.import_tasks: delete.yml
  vars: {program_deleted: /var/lib/halfmoon}
