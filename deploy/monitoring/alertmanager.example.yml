# Copy this to alertmanager.yml, and set the mail server and the recipients.
global:
  smtp_smarthost: "127.0.0.1:25"
  smtp_from: kessai@example.com
  smtp_require_tls: false # only for a relay on this host

route:
  receiver: tickets
  group_by: [cluster, alertname]
  routes:
    - matchers: ['severity = "critical"']
      receiver: on-call
      group_wait: 5s
      group_interval: 1m
      repeat_interval: 30m

inhibit_rules:
  # One page per outage, not one per symptom.
  - source_matchers: ['alertname = "KessaiDown"']
    target_matchers: ['alertname =~ "KessaiErrorBudget.*|KessaiTargetDown|KessaiErrorRateHigh"']
    equal: [cluster]

receivers:
  - name: on-call
    email_configs:
      - to: on-call@example.com
        send_resolved: true
  - name: tickets
    email_configs:
      - to: payments-ops@example.com
