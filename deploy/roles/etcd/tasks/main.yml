- name: Install etcd
  ansible.builtin.apt:
    name: [etcd-server, etcd-client]
    update_cache: true
    cache_valid_time: 86400
    lock_timeout: "{{ halfmoon_apt_wait_s }}"
    # Otherwise, Debian would start etcd at once, as a cluster of its own.
    policy_rc_d: 101
  when: preflight_installed.stdout is not search('etcd-server=\S+=installed')

- name: Keep updates of the system from restarting etcd
  ansible.builtin.copy: {src: halfmoon-etcd.conf, dest: /etc/needrestart/conf.d/, mode: "0644"}

- name: Copy the certificate of etcd
  ansible.builtin.include_tasks: certificate.yml
  when: halfmoon_authentication | bool and not ansible_check_mode

- name: Check whether this member has started before
  ansible.builtin.stat: {path: /var/lib/etcd/halfmoon/member}
  register: etcd_member

- name: Write the settings of etcd
  ansible.builtin.template: {src: etcd.j2, dest: /etc/default/etcd, mode: "0644"}
  register: etcd_settings
  vars:
    etcd_begins: "{{ not etcd_member.stat.exists }}"

- name: Note that etcd has to restart
  ansible.builtin.file: {path: "{{ etcd_outdated_mark }}", state: touch, mode: "0644"}
  when: etcd_settings is changed and etcd_member.stat.exists

- name: Find out whether etcd has to restart
  ansible.builtin.stat: {path: "{{ etcd_outdated_mark }}"}
  register: etcd_outdated

# All members start at the same time, because none answers before there is a quorum.
- name: Start etcd
  ansible.builtin.systemd_service:
    name: etcd
    enabled: true
    state: "{{ 'started' if etcd_member.stat.exists else 'restarted' }}"
  when: not ansible_check_mode

- name: Wait until etcd has a leader
  ansible.builtin.include_tasks: healthy.yml
  when: not ansible_check_mode

- name: Remove the settings for the first start
  ansible.builtin.template: {src: etcd.j2, dest: /etc/default/etcd, mode: "0644"}
  when: not etcd_member.stat.exists and not ansible_check_mode
  vars:
    etcd_begins: false
