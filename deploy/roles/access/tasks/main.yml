# Calls the engines from the machine that runs Ansible, and writes the files with which people and Prometheus
# reach the cluster. A host that is not in this run keeps what the files have said of it.
- name: Call the engines from this machine, by the host's public name and by its address
  ansible.builtin.uri:
    url: "{{ 'https' if halfmoon_authentication | bool else 'http' }}://{{ item.0 | halfmoon_with_port(halfmoon_http_ports[item.1]) }}/readyz"
    ca_path: "{{ halfmoon_pki ~ '/ca.pem' if halfmoon_authentication | bool else omit }}"
    use_proxy: false
    timeout: 5
  loop: "{{ [halfmoon_public_name, address] | unique | product(halfmoon_engine_names) | list }}"
  register: access_called
  # Ansible may reach the hosts through a jump host only.
  failed_when: false
  delegate_to: localhost

- name: Remember one URL for each engine that has answered
  ansible.builtin.set_fact:
    access_urls: >-
      {{ access_called.results | selectattr('status', 'eq', 200) | groupby('item.1') | map('last') | map('first')
      | map(attribute='url') | map('regex_replace', '/readyz$', '') | list }}
    access_needs_public_names: >-
      {{ halfmoon_listens_everywhere | bool and access_answered | length > 0 and address not in access_answered }}
  vars:
    access_answered: "{{ access_called.results | selectattr('status', 'eq', 200) | map(attribute='item.0') | list }}"

- name: Write the files for commands and for Prometheus
  delegate_to: localhost
  run_once: true
  vars:
    access_answering: "{{ ansible_play_hosts | map('extract', hostvars, 'access_urls') | flatten }}"
    access_earlier_settings: "{{ lookup('ansible.builtin.file', halfmoon_pki ~ '/halfmoon.toml') if (halfmoon_pki ~ '/halfmoon.toml') is exists else '' }}"
    access_earlier_targets: "{{ lookup('ansible.builtin.file', halfmoon_pki ~ '/targets.yml') if (halfmoon_pki ~ '/targets.yml') is exists else '' }}"
    access_problems: "{{ ansible_play_hosts | map('extract', hostvars, ['access_called', 'results']) | select('defined') | flatten }}"
    access_engines: "{{ ansible_play_hosts | map('extract', hostvars, 'halfmoon_engines_here') | map('int') | sum }}"
  block:
    - name: Make the directory for these files
      ansible.builtin.file: {path: "{{ halfmoon_pki }}", state: directory, mode: "0700"}
      when: halfmoon_pki is not exists

    - name: Claim it
      ansible.builtin.import_role: {name: halfmoon, tasks_from: claim}

    - name: Write the files
      ansible.builtin.template: {src: "{{ item }}.j2", dest: "{{ halfmoon_pki }}/{{ item }}", mode: "0644"}
      loop: [halfmoon.toml, targets.yml]

    - name: Say how to reach the cluster
      ansible.builtin.debug:
        msg:
          - >-
            {{ access_answering | length }} of {{ access_engines }} engines{{ '' if groups.halfmoon | length == ansible_play_hosts | length
            else ' of this run' }} answer this machine.{{ '' if access_answering or not access_problems
            else ' Open port ' ~ halfmoon_engine_port ~ ' for it, or see halfmoon_http_everywhere: ' ~ access_problems[0].msg }}
          - "export HALFMOON_CONFIG={{ halfmoon_pki | realpath }}/halfmoon.toml"
