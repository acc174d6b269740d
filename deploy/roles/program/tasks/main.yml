- name: Copy the package
  ansible.builtin.import_tasks: copy.yml

# The mark stays until the host has passed its check. So the next run does not accept a host that was refused.
- name: Mark the host as not checked
  ansible.builtin.file: {path: /var/lib/halfmoon-unchecked, state: touch, mode: "0644"}
  when: halfmoon_installed != halfmoon_version and not ansible_check_mode

- name: Install the package, and restart nothing
  ansible.builtin.apt:
    deb: "/var/cache/apt/archives/{{ halfmoon_package | basename }}"
    allow_downgrade: true
    lock_timeout: "{{ halfmoon_apt_wait_s }}"
  register: program_installed
  # The module gives the file to dpkg, which does not wait for its lock.
  until: program_installed is succeeded or (program_installed.msg ~ program_installed.stderr | default('')) is not search(' lock')
  retries: "{{ halfmoon_apt_wait_s | int // 3 }}"
  delay: 3
  when: halfmoon_installed != halfmoon_version and not ansible_check_mode

# The package makes the users of the other nodes.
- name: Make a user for each further engine
  ansible.builtin.user:
    name: "halfmoon-{{ item }}"
    group: halfmoon
    system: true
    home: "/var/lib/halfmoon/{{ item }}"
    create_home: false
    shell: /usr/sbin/nologin
  loop: "{{ halfmoon_engine_names[1:] }}"
  when: not ansible_check_mode

- name: Install the libraries for RDMA
  ansible.builtin.apt:
    name: [libibverbs1, ibverbs-providers]
    update_cache: true
    cache_valid_time: 86400
    lock_timeout: "{{ halfmoon_apt_wait_s }}"
  when: halfmoon_rdma | bool

- name: Install the interpreters for functions
  ansible.builtin.apt:
    name: "{{ halfmoon_runtimes }}"
    update_cache: true
    cache_valid_time: 86400
    lock_timeout: "{{ halfmoon_apt_wait_s }}"
  when: halfmoon_runtimes | length > 0 and 'engine' in group_names

- name: Look for the mark
  ansible.builtin.stat: {path: /var/lib/halfmoon-unchecked}
  register: program_mark

# These lines decide whether an engine can make its sandbox, and whether nodes can use io_uring.
- name: Read which system calls the services may make
  ansible.builtin.command:
    argv: [grep, -E, "^(NoNewPrivileges|RestrictNamespaces|SystemCall[A-Za-z]+)=", /usr/lib/systemd/system/halfmoon@.service]
  register: program_limits
  changed_when: false
  when: program_mark.stat.exists and not ansible_check_mode

- name: Look for problems of the host, as its services would see them
  ansible.builtin.command:
    argv: >-
      {{ program_launcher + program_limits.stdout_lines | map('regex_replace', '^', '--property=') | list
      + program_settings | halfmoon_rdma_variables | map('regex_replace', '^', '--setenv=') | list + program_command }}
  register: program_doctor
  changed_when: false
  # The next task checks the findings.
  failed_when: program_doctor.stdout is not search('findings')
  when: halfmoon_roles | length > 0 and program_mark.stat.exists and not ansible_check_mode
  vars:
    program_role: "{{ halfmoon_roles | first }}"
    program_settings: "{{ halfmoon_settings | combine(halfmoon_role_settings[program_role] | default({})) }}"
    program_transport: "{{ (halfmoon_usual_transport | combine(program_settings)).transport | default('auto') | lower }}"
    program_launcher:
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
      # Beside certificates, `auto` uses no adapter.
      - "--setenv=HALFMOON_TRANSPORT={{ 'tcp' if program_transport == 'auto' and halfmoon_authentication | bool else program_transport }}"
    program_command: [/usr/bin/halfmoon, doctor, --json, "--data-dir=/var/lib/halfmoon/{{ program_role }}", "--listen={{ address }}"]

- name: Refuse a host with problems
  ansible.builtin.assert:
    quiet: true
    that: program_problems | length == 0
    fail_msg: >-
      {{ inventory_hostname }} has a problem: {{ program_problems | join('; ') }}. Nothing runs yet. Fix it, or add
      the name of the check (the text before its colon) to halfmoon_accepted_problems.
  when: program_doctor.stdout is defined
  vars:
    program_has_sandbox: "{{ 'engine' in group_names and halfmoon_engine_settings.sandbox | default('required') | lower != 'off' }}"
    program_problems: >-
      {%- set problems = [] -%}
      {%- for found in (program_doctor.stdout | from_json).findings
          if found.grade == 'problem' and found.check not in halfmoon_accepted_problems
          and (found.check != 'sandbox' or program_has_sandbox | bool) -%}
      {%- set _ = problems.append(found.check ~ ': ' ~ found.found ~ ' (change: ' ~ found.change ~ ')') -%}
      {%- endfor -%}
      {{ problems }}

- name: Remove the mark
  ansible.builtin.file: {path: /var/lib/halfmoon-unchecked, state: absent}
  when: program_mark.stat.exists

# Nodes start after `time-sync.target`. That waits for a true clock only with this service, for up to three minutes.
# The like service of systemd-timesyncd would wait for ever.
- name: Look for chrony
  ansible.builtin.stat: {path: /lib/systemd/system/chrony-wait.service}
  register: program_chrony

- name: Let nodes wait for a true clock after a boot
  ansible.builtin.systemd_service: {name: chrony-wait, enabled: true}
  when: program_chrony.stat.exists
