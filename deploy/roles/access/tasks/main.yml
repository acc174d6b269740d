# Calls the engines from the machine that runs Ansible, and writes the files with which people and Prometheus
# reach the cluster.
- name: Call the engine from this machine, by its public name and by its address
  ansible.builtin.uri:
    url: "{{ 'https' if halfmoon_authentication else 'http' }}://{{ item | halfmoon_with_port(halfmoon_engine_port) }}/readyz"
    ca_path: "{{ halfmoon_pki ~ '/ca.pem' if halfmoon_authentication else omit }}"
    use_proxy: false
    timeout: 5
  loop: "{{ [halfmoon_public_name, address] | unique }}"
  register: access_called
  # Ansible may reach the hosts through a jump host only.
  failed_when: false
  delegate_to: localhost

- name: Remember where the engine has answered
  ansible.builtin.set_fact:
    access_urls: "{{ access_called.results | selectattr('status', 'eq', 200) | map(attribute='url') | map('regex_replace', '/readyz$', '') | list }}"

- name: Write the files for commands and for Prometheus
  delegate_to: localhost
  run_once: true
  vars:
    access_servers: "{{ ansible_play_hosts | map('extract', hostvars, 'access_urls') | select | map('first') | list }}"
  block:
    - name: Make the directory for these files
      ansible.builtin.file: {path: "{{ halfmoon_pki }}", state: directory, mode: "0700"}
      when: halfmoon_pki is not exists

    - name: Write the files
      ansible.builtin.template: {src: "{{ item }}.j2", dest: "{{ halfmoon_pki }}/{{ item }}", mode: "0644"}
      loop: [halfmoon.toml, targets.yml]

    - name: Say how to reach the cluster
      ansible.builtin.debug:
        msg:
          - >-
            {{ access_servers | length }} of {{ ansible_play_hosts | length }} engines answer this machine.{{ '' if access_servers
            else ' Open port ' ~ halfmoon_engine_port ~ ' for it: ' ~ access_called.results[0].msg }}
          - "export HALFMOON_CONFIG={{ halfmoon_pki | realpath }}/halfmoon.toml"
