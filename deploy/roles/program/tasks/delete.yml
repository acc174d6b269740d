# The directory, or one in it, may be a mount point. That is emptied, and stays.
- name: "Delete {{ program_deleted }}"
  ansible.builtin.command:
    argv: [find, "{{ program_deleted }}", -depth, "(", "!", -type, d, -o, -empty, "!", -exec, mountpoint, -q, "{}", ";", ")", -delete]
    removes: "{{ program_deleted }}"
  when: delete_data | default(false) | bool
