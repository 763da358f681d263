# Cases that span weeks. They have their own file, because evaluating the rules every minute would take too long.
rule_files: [alerts.yaml]
evaluation_interval: 1h
tests:
  - name: a long-lived certificate expires on day 22, and gets two weeks' notice
    interval: 1h
    input_series:
      - {series: 'weightmesh_certificate_expiry_timestamp_seconds{instance="a"}', values: "1900800x200"}
    alert_rule_test:
      - {eval_time: 191h, alertname: WeightmeshCertificateExpiring}
      - eval_time: 193h
        alertname: WeightmeshCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: The certificate of a expires soon
              description: The other daemons will then refuse it. Replace its files; it needs no restart.

  - name: a certificate of 168 hours is renewed in hour 112, and the next renewal in hour 224 fails
    interval: 1h
    input_series:
      - {series: 'weightmesh_certificate_expiry_timestamp_seconds{instance="a"}', values: "604800x111 1008000x130"}
    alert_rule_test:
      - {eval_time: 1h, alertname: WeightmeshCertificateExpiring}
      - {eval_time: 111h, alertname: WeightmeshCertificateExpiring}
      - {eval_time: 223h, alertname: WeightmeshCertificateExpiring}
      - eval_time: 233h
        alertname: WeightmeshCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: The certificate of a expires soon
              description: The other daemons will then refuse it. Replace its files; it needs no restart.
