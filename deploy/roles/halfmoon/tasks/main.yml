# Every play has this role, and the first one runs these tasks. A play may set `halfmoon_needed_hosts`, without
# which it would do only part of its work. With `halfmoon_only_checks`, no host is asked.
- name: Check the inventory
  any_errors_fatal: true
  when: halfmoon_is_checked is not defined
  block:
    - name: Include the checks
      ansible.builtin.include_tasks: inventory.yml

    - name: Check it only once
      ansible.builtin.set_fact: {halfmoon_is_checked: true}

- name: Check that no host is left out that this playbook needs
  ansible.builtin.assert:
    quiet: true
    that: halfmoon_left_out | length == 0
    fail_msg: "This playbook needs {{ halfmoon_left_out | join(', ') }}. Run it without --limit."
  run_once: true
  any_errors_fatal: true
  when: halfmoon_needed_hosts is defined
  vars:
    halfmoon_left_out: "{{ halfmoon_needed_hosts | reject('in', ansible_play_hosts_all) | list }}"

- name: Look at the host
  ansible.builtin.include_tasks: host.yml
  when: halfmoon_engines_here is not defined and halfmoon_only_checks is not defined
