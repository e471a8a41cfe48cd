# Prometheus rules. The chart wraps this file in a PrometheusRule; without Kubernetes, list it in rule_files (docs/guides/monitoring.md).
# Series are aggregated by (namespace, federatedjob), so that an alert outlives the pod that caused it.
# Tests: tests/dashboards/test_rules.py, with a history for each alert in tests/dashboards/rules_test.yaml.
groups:
  - name: fedcore-jobs
    rules:
      - record: federatedjob:fedcore_round_open_seconds:max
        expr: time() - (max by (namespace, federatedjob) (fedcore_round_start_timestamp_seconds) > 0)
      # The coordinator counts these two in rounds, since a window in time may hold no round at all.
      - record: federatedjob:fedcore_usual_round_duration_seconds:max
        expr: max by (namespace, federatedjob) (fedcore_usual_round_duration_seconds)
      # Five short rounds are too few to judge by, hence the mean over time.
      - record: federatedjob:fedcore_recent_stale_updates_ratio:avg15m
        expr: avg by (namespace, federatedjob) (avg_over_time(fedcore_recent_stale_updates_ratio[15m]))
      - record: federatedjob:fedcore_workers_live:sum
        expr: sum by (namespace, federatedjob) (fedcore_workers{state=~"training|idle"})

      - alert: FedCoreRoundStalled
        # The minimum of 120 s and the extra 60 s allow for the age of a scrape. For the first round there is no usual duration, only the timeout.
        expr: >-
          federatedjob:fedcore_round_open_seconds:max
            > clamp_min(3 * federatedjob:fedcore_usual_round_duration_seconds:max, 120)
          or
          federatedjob:fedcore_round_open_seconds:max
            > max by (namespace, federatedjob) (fedcore_round_timeout_seconds) + 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} is stuck in a round
          description: >-
            Round
            {{- with printf "max(fedcore_current_round{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }} {{ . | first | value }}{{ end }}
            has been open for {{ $value | humanizeDuration }}
            {{- with printf "federatedjob:fedcore_usual_round_duration_seconds:max{namespace='%s',federatedjob='%s'}" $labels.namespace $labels.federatedjob | query }},
            a round usually takes {{ . | first | value | humanizeDuration }}{{ end }}
            {{- with printf "max(fedcore_quorum_accepted_updates{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }};
            it has {{ . | first | value }}{{ end }}
            {{- with printf "max(fedcore_quorum_required_updates{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }}
            of the {{ . | first | value }} updates it requires{{ end }}.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreRoundStalled.md

      - alert: FedCoreQuorumLost
        expr: max by (namespace, federatedjob) (fedcore_phase{phase="Degraded"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} has lost its quorum
          description: >-
            {{ with printf "federatedjob:fedcore_workers_live:sum{namespace='%s',federatedjob='%s'}" $labels.namespace $labels.federatedjob | query }}{{ . | first | value }}{{ end }}
            {{- with printf "max(fedcore_declared_workers{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }}
            of {{ . | first | value }}{{ end }} workers are live
            {{- with printf "max(fedcore_quorum_required_updates{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }},
            a round requires {{ . | first | value }} updates{{ end }}
            {{- with printf "max(fedcore_quorum_loss_grace_seconds{namespace='%s',federatedjob='%s'}) > 0" $labels.namespace $labels.federatedjob | query }};
            after {{ . | first | value | humanizeDuration }} without a quorum the job fails{{ else }}; the job waits forever{{ end }}.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreQuorumLost.md

      - alert: FedCoreQuorumAtRisk
        expr: >-
          federatedjob:fedcore_workers_live:sum <= max by (namespace, federatedjob) (fedcore_quorum_required_updates)
            and max by (namespace, federatedjob) (fedcore_declared_workers)
              > max by (namespace, federatedjob) (fedcore_quorum_required_updates)
            and max by (namespace, federatedjob) (fedcore_phase{phase="Running"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} has no worker to spare
          description: >-
            {{ $value }}
            {{- with printf "max(fedcore_declared_workers{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }}
            of {{ . | first | value }}{{ end }} workers are live
            {{- with printf "max(fedcore_quorum_required_updates{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }}
            and {{ . | first | value }} are required{{ end }}: the next loss breaks the quorum.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreQuorumAtRisk.md

      - alert: FedCoreWorkerLost
        expr: >-
          max by (namespace, federatedjob) (fedcore_declared_workers) - federatedjob:fedcore_workers_live:sum > 0
            and max by (namespace, federatedjob) (fedcore_phase{phase=~"Running|Degraded"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} lacks workers
          description: >-
            {{ $value }}
            {{- with printf "max(fedcore_declared_workers{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }}
            of {{ . | first | value }}{{ end }} declared workers have not been live for five minutes.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreWorkerLost.md

      - alert: FedCoreStaleUpdates
        # The mean still has a value for a while after a job has ended, hence the condition on its phase.
        expr: >-
          federatedjob:fedcore_recent_stale_updates_ratio:avg15m > 0.3
            and max by (namespace, federatedjob) (fedcore_phase{phase=~"Running|Degraded"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} discards many late updates
          description: >-
            {{ $value | humanizePercentage }} of the recent updates arrived after their round had closed and were not counted.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreStaleUpdates.md

      - alert: FedCoreUpdatesRejected
        # The first part holds the alert for 15 minutes. The second holds it until a long round has passed without a rejection.
        expr: >-
          sum by (namespace, federatedjob) (increase(fedcore_updates_total{result="rejected"}[15m])) > 0
            or sum by (namespace, federatedjob) (fedcore_recent_rejected_updates) > 0
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} rejects updates
          description: >-
            Updates rejected recently: about {{ $value | printf "%.0f" }}, for
            {{- range printf "sum by (reason) (increase(fedcore_updates_rejected_total{namespace='%s',federatedjob='%s'}[15m])) > 0 or sum by (reason) (fedcore_recent_rejected_updates{namespace='%s',federatedjob='%s'}) > 0" $labels.namespace $labels.federatedjob $labels.namespace $labels.federatedjob | query }} {{ .Labels.reason }}{{ end }}.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreUpdatesRejected.md

      - alert: FedCoreUnauthorizedRequests
        expr: >-
          sum by (namespace, federatedjob) (rate(fedcore_requests_refused_total{reason=~"unauthorized|certificate"}[10m])) > 0.1
            and max by (namespace, federatedjob) (fedcore_phase{phase=~"Starting|Running|Degraded"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} receives requests without a valid token or certificate
          description: >-
            {{ $value | printf "%.2f" }} requests a second were refused for their token or certificate over the last 10 minutes.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreUnauthorizedRequests.md

  # Alerts about the operator's own metrics. Without an operator, on one machine, OperatorDown always fires: examples/monitoring/prometheus.yaml drops it.
  - name: fedcore-operator
    rules:
      - alert: FedCoreCoordinatorDown
        expr: >-
          max by (namespace, federatedjob) (fedcore_operator_job_phase{phase=~"Running|Degraded"}) == 1
            unless on (namespace, federatedjob) fedcore_build_info{component="coordinator"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The coordinator of job {{ $labels.namespace }}/{{ $labels.federatedjob }} does not answer
          description: >-
            According to the operator the job is running
            {{- with printf "max(fedcore_operator_job_current_round{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }}
            in round {{ . | first | value }}{{ end }}, but its coordinator has not answered Prometheus for two minutes
            {{- with printf "sum(fedcore_operator_job_restarts_total{namespace='%s',federatedjob='%s',role='coordinator'})" $labels.namespace $labels.federatedjob | query }};
            restarts of the coordinator so far: {{ . | first | value }}{{ end }}.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreCoordinatorDown.md

      - alert: FedCoreJobFailed
        expr: >-
          max by (namespace, federatedjob, reason) (fedcore_operator_job_finished{reason!~"Completed|TargetReached|NoImprovement|PrivacyBudgetSpent"}) == 1
            and on (namespace, federatedjob)
              time() - max by (namespace, federatedjob) (fedcore_operator_job_completion_timestamp_seconds) < 3600
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} failed with {{ $labels.reason }}
          description: >-
            It ended with {{ $labels.reason }}
            {{- with printf "max(fedcore_operator_job_current_round{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }}
            in round {{ . | first | value }}{{ end }}
            {{- with printf "max(fedcore_operator_job_target_rounds{namespace='%s',federatedjob='%s'})" $labels.namespace $labels.federatedjob | query }}
            of {{ . | first | value }}{{ end }}.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreJobFailed.md

      - alert: FedCoreJobRefused
        expr: >-
          max by (namespace, federatedjob, reason) (fedcore_operator_job_stalled) == 1
            unless on (namespace, federatedjob) fedcore_operator_job_finished
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} is refused with {{ $labels.reason }}
          description: The operator has not accepted the job, or its latest change, for 5 minutes.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreJobRefused.md

      - alert: FedCoreRepeatedDisruptions
        # The limit grows with the job, so that replacing every node once does not raise the alert.
        expr: >-
          sum by (namespace, federatedjob) (max by (namespace, federatedjob, role) (increase(fedcore_operator_job_disruptions_total[30m])))
            > clamp_min(1.5 * (max by (namespace, federatedjob) (fedcore_operator_job_desired_workers) + 1), 4.5)
            unless on (namespace, federatedjob) fedcore_operator_job_finished
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.namespace }}/{{ $labels.federatedjob }} keeps losing pods
          description: >-
            About {{ $value | printf "%.0f" }} of its pods were disrupted in the last 30 minutes. They are replaced without limit.
          command: kubectl fedjob why {{ $labels.federatedjob }} -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreRepeatedDisruptions.md

      - alert: FedCoreOperatorErrors
        expr: >-
          sum by (namespace) (rate(fedcore_operator_reconcile_duration_seconds_count{result="error"}[10m]))
            / (sum by (namespace) (rate(fedcore_operator_reconcile_duration_seconds_count[10m])) > 0) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Reconciles of the operator in {{ $labels.namespace }} fail
          description: >-
            {{ $value | humanizePercentage }} of its reconciles in the last 10 minutes failed. Causes:
            {{- range printf "sum by (class) (increase(fedcore_operator_reconcile_errors_total{namespace='%s'}[10m])) > 0" $labels.namespace | query }} {{ .Labels.class }}{{ end }}.
          command: kubectl logs -l app.kubernetes.io/name=fedcore,app.kubernetes.io/component=operator --tail 200 -n {{ $labels.namespace }}
          runbook_url: docs/runbooks/FedCoreOperatorErrors.md

      - alert: FedCoreOperatorDown
        expr: absent(fedcore_build_info{component="operator"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The FedCore operator is down
          description: No operator has answered Prometheus for 5 minutes. Running jobs continue, but processes that end are not restarted.
          command: kubectl get pods -A -l app.kubernetes.io/name=fedcore,app.kubernetes.io/component=operator
          runbook_url: docs/runbooks/FedCoreOperatorDown.md
