- name: Look for the service that tunes the host
  ansible.builtin.stat: {path: /etc/systemd/system/halfmoon-tuning.service}
  register: tuning_service

- name: Give the processors their earlier settings
  ansible.builtin.systemd_service: {name: halfmoon-tuning, state: stopped, enabled: false}
  when: tuning_service.stat.exists

- name: Remove the service and its script
  ansible.builtin.file: {path: "{{ item }}", state: absent}
  loop: [/etc/systemd/system/halfmoon-tuning.service, /usr/local/sbin/halfmoon-tuning]
