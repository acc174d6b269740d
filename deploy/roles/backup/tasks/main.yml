# The first storage host makes the backups of `backup_schedule`. Any other host loses the timer, if it has one.
- name: Make backups on a schedule
  ansible.builtin.include_tasks: schedule.yml
  when: backup_is_scheduled_here

- name: Check for the timer of an earlier schedule
  ansible.builtin.stat: {path: /etc/systemd/system/halfmoon-backup.timer}
  register: backup_timer
  when: not backup_is_scheduled_here

- name: End the earlier schedule
  ansible.builtin.include_tasks: remove.yml
  when: backup_timer.stat.exists | default(false)
