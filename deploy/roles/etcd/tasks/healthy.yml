- name: Ask etcd whether it has a leader
  halfmoon_get:
    host: "{{ address }}"
    port: 2379
    path: /health
    tls_dir: "{{ etcd_certificates if halfmoon_authentication | bool else omit }}"
  register: etcd_health
  until: etcd_health is succeeded and (etcd_health.content | from_json).health | string == 'true'
  retries: 60
  delay: 1
