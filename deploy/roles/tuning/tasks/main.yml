- name: Copy the script that tunes the host
  ansible.builtin.copy: {src: halfmoon-tuning, dest: /usr/local/sbin/, mode: "0755"}

- name: Copy its service
  ansible.builtin.copy: {src: halfmoon-tuning.service, dest: /etc/systemd/system/, mode: "0644"}

- name: Tune the host, now and at each boot
  ansible.builtin.systemd_service: {name: halfmoon-tuning, state: started, enabled: true, daemon_reload: true}
  when: not ansible_check_mode
