- name: Stop the timer of the backups
  ansible.builtin.systemd_service: {name: halfmoon-backup.timer, state: stopped, enabled: false}

- name: Remove the files of the scheduled backup
  ansible.builtin.file: {path: "{{ item }}", state: absent}
  loop:
    - /etc/halfmoon/backup.env
    - /etc/systemd/system/halfmoon-backup.service
    - /etc/systemd/system/halfmoon-backup.timer
