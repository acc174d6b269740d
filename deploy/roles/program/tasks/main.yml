- name: Copy the package
  ansible.builtin.import_tasks: copy.yml

- name: Install the package, and restart nothing
  ansible.builtin.apt:
    deb: "/var/cache/apt/archives/{{ halfmoon_package | basename }}"
    allow_downgrade: true
  when: halfmoon_installed != halfmoon_version and not ansible_check_mode

- name: Install the libraries for RDMA
  ansible.builtin.apt:
    name: [libibverbs1, ibverbs-providers]
    update_cache: true
    cache_valid_time: 86400
  when: halfmoon_rdma

- name: Look for problems of the host, as its services would see them
  ansible.builtin.command:
    argv:
      - systemd-run
      - --quiet
      - --collect
      - --pipe
      - --wait
      - "--property=User=halfmoon-{{ program_role }}"
      - "--property=StateDirectory=halfmoon/{{ program_role }}"
      - --property=StateDirectoryMode=0700
      - --property=LimitMEMLOCK=infinity
      - --property=LimitNOFILE=65536
      - /usr/bin/halfmoon
      - doctor
      - --json
      - "--data-dir=/var/lib/halfmoon/{{ program_role }}"
      - "--listen={{ address }}"
  register: program_doctor
  changed_when: false
  # The next task checks the findings.
  failed_when: program_doctor.stdout is not search('findings')
  when: halfmoon_roles and halfmoon_installed != halfmoon_version and not ansible_check_mode
  vars:
    program_role: "{{ halfmoon_roles | first }}"

- name: Refuse a host with problems
  ansible.builtin.assert:
    quiet: true
    that: program_problems | length == 0
    fail_msg: >-
      {{ inventory_hostname }} has a problem: {{ program_problems | join('; ') }}. Nothing runs yet. Fix it, or add
      the name of the check (the text before its colon) to halfmoon_accepted_problems.
  when: program_doctor.stdout is defined
  vars:
    program_problems: >-
      {%- set problems = [] -%}
      {%- for found in (program_doctor.stdout | from_json).findings
          if found.grade == 'problem' and found.check not in halfmoon_accepted_problems -%}
      {%- set _ = problems.append(found.check ~ ': ' ~ found.found ~ ' (change: ' ~ found.change ~ ')') -%}
      {%- endfor -%}
      {{ problems }}
