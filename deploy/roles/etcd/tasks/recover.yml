# Makes a new, empty etcd, unless most hosts have a working member of one etcd. A member that is started without
# its data works, too, but as an etcd of its own.
- name: Check whether this member has started before
  ansible.builtin.stat: {path: /var/lib/etcd/halfmoon/member}
  register: etcd_member

# It answers only once there is a quorum.
- name: Start the member
  ansible.builtin.systemd_service: {name: etcd, state: started, no_block: true}
  when: etcd_member.stat.exists

- name: Ask for the members, if there is a leader
  ansible.builtin.shell: etcdctl endpoint health >&2 && etcdctl member list
  environment: "{{ etcd_environment }}"
  register: etcd_listed
  changed_when: false
  failed_when: false
  until: etcd_listed.rc == 0 or etcd_listed.attempts | default(0) >= 3
  retries: 3
  delay: 2
  when: etcd_member.stat.exists

- name: Remember whether this member works
  ansible.builtin.set_fact:
    etcd_works: "{{ etcd_listed.stdout_lines | default([]) | length > halfmoon_groups.etcd | length // 2 }}"

- name: Begin anew
  when: halfmoon_groups.etcd | map('extract', hostvars, 'etcd_works') | map('bool') | select | list | length == 0
  block:
    - name: Set the data of the member aside
      when: etcd_member.stat.exists
      block:
        - name: Stop the member
          ansible.builtin.systemd_service: {name: etcd, state: stopped}

        - name: Move its data
          ansible.builtin.command:
            argv: [mv, --backup=numbered, --no-target-directory, /var/lib/etcd/halfmoon, /var/lib/etcd/halfmoon.old]
          changed_when: true

    - name: Run a new etcd
      ansible.builtin.include_tasks: main.yml
