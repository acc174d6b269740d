- name: Check the schedule
  ansible.builtin.command:
    argv: [systemd-analyze, calendar, "{{ backup_schedule }}"]
  changed_when: false
  check_mode: false

- name: Write the files of the scheduled backup
  ansible.builtin.template: {src: "{{ item.src }}", dest: "{{ item.dest }}", mode: "{{ item.mode }}"}
  loop:
    - {src: environment.j2, dest: /etc/halfmoon/backup.env, mode: "0600"}
    - {src: service.j2, dest: /etc/systemd/system/halfmoon-backup.service, mode: "0644"}
    - {src: timer.j2, dest: /etc/systemd/system/halfmoon-backup.timer, mode: "0644"}
  loop_control: {label: "{{ item.dest }}"}
  register: backup_files
  # The keys of the bucket must not be shown.
  diff: false

- name: Start the schedule
  when: not ansible_check_mode
  block:
    - name: Check whether the timer runs
      ansible.builtin.systemd_service: {name: halfmoon-backup.timer, daemon_reload: true}
      register: backup_timer_unit

    # So a wrong target or key shows now, and the alert about old backups has a first one to count from.
    - name: Make a first backup with these settings
      ansible.builtin.systemd_service: {name: halfmoon-backup.service, state: started}
      when: backup_files.changed or backup_timer_unit.status.ActiveState != 'active'

    - name: Start the timer
      ansible.builtin.systemd_service:
        name: halfmoon-backup.timer
        enabled: true
        state: "{{ 'restarted' if backup_files.changed else 'started' }}"
  rescue:
    - name: Read the log of the backup
      ansible.builtin.command:
        argv: [journalctl, --unit=halfmoon-backup.service, --lines=10, --no-pager, --output=cat]
      register: backup_log
      changed_when: false

    - name: Stop here, because there is no backup
      ansible.builtin.fail:
        msg: "{{ ['The backup has failed. Its log ends with:'] + backup_log.stdout_lines }}"
