# Each alert's history for promtool: below its threshold, above it, pending, firing, cleared. Time begins at 0, so `time()` is the minute times 60.
# A target that vanishes is written `stale`; a mere gap is bridged for five minutes.
rule_files: [../../charts/fedcore/files/rules/fedcore.yaml]
evaluation_interval: 1m

tests:
  - name: a first round that is open for longer than its timeout and a minute
    interval: 1m
    input_series:
      - {series: 'fedcore_round_start_timestamp_seconds{namespace="lab",federatedjob="a",pod="c-1"}', values: 0 60x8 600x5}
      - {series: 'fedcore_round_timeout_seconds{namespace="lab",federatedjob="a",pod="c-1"}', values: 120x20}
      - {series: 'fedcore_current_round{namespace="lab",federatedjob="a",pod="c-1"}', values: 1x9 2x5}
      - {series: 'fedcore_quorum_accepted_updates{namespace="lab",federatedjob="a",pod="c-1"}', values: 2x20}
      - {series: 'fedcore_quorum_required_updates{namespace="lab",federatedjob="a",pod="c-1"}', values: 3x20}
    promql_expr_test:
      - {expr: 'federatedjob:fedcore_round_open_seconds:max', eval_time: 0m, exp_samples: []}
      - expr: federatedjob:fedcore_round_open_seconds:max
        eval_time: 4m
        exp_samples: [{labels: 'federatedjob:fedcore_round_open_seconds:max{namespace="lab",federatedjob="a"}', value: 180}]
    alert_rule_test:
      - {alertname: FedCoreRoundStalled, eval_time: 5m, exp_alerts: []}  # open for 180 s at 4m is not above 180, so this is the first minute
      - alertname: FedCoreRoundStalled
        eval_time: 6m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a is stuck in a round
              description: Round 1 has been open for 5m 0s; it has 2 of the 3 updates it requires.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreRoundStalled.md
      - {alertname: FedCoreRoundStalled, eval_time: 10m, exp_alerts: []}

  - name: a round that takes three times as long as usual
    interval: 1m
    input_series:
      - {series: 'fedcore_usual_round_duration_seconds{namespace="lab",federatedjob="a"}', values: 75x40}
      - {series: 'fedcore_round_start_timestamp_seconds{namespace="lab",federatedjob="a"}', values: 0x19 1200x9 1800x5}
      - {series: 'fedcore_round_timeout_seconds{namespace="lab",federatedjob="a"}', values: 3600x40}
      - {series: 'fedcore_current_round{namespace="lab",federatedjob="a"}', values: 7x40}
      - {series: 'fedcore_quorum_accepted_updates{namespace="lab",federatedjob="a"}', values: 2x40}
      - {series: 'fedcore_quorum_required_updates{namespace="lab",federatedjob="a"}', values: 3x40}
    alert_rule_test:
      - {alertname: FedCoreRoundStalled, eval_time: 24m, exp_alerts: []}  # 180 s at 23m is above 120, but not above 225
      - alertname: FedCoreRoundStalled
        eval_time: 25m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a is stuck in a round
              description: >-
                Round 7 has been open for 5m 0s, a round usually takes 1m 15s; it has 2 of the 3 updates it requires.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreRoundStalled.md
      - {alertname: FedCoreRoundStalled, eval_time: 30m, exp_alerts: []}

  - name: after rounds of 15 minutes, a worker crawls for four hours, and the time limit is extended again and again
    interval: 1m
    input_series:
      - {series: 'fedcore_usual_round_duration_seconds{namespace="lab",federatedjob="a"}', values: 900x370}
      - {series: 'fedcore_round_start_timestamp_seconds{namespace="lab",federatedjob="a"}', values: 0x119 7200x240 21660x9}
      - {series: 'fedcore_round_timeout_seconds{namespace="lab",federatedjob="a"}', values: 600x119 600+60x240 600x9}
    promql_expr_test:
      - expr: sum(count_over_time(ALERTS{alertname="FedCoreRoundStalled",alertstate="firing"}[6h]))
        eval_time: 360m
        exp_samples: [{labels: "{}", value: 194}]  # every minute from 167m on
    alert_rule_test:
      - {alertname: FedCoreRoundStalled, eval_time: 166m, exp_alerts: []}
      - {alertname: FedCoreRoundStalled, eval_time: 361m, exp_alerts: []}

  - name: rounds of less than a second may still take two minutes
    interval: 1m
    input_series:
      - {series: 'fedcore_usual_round_duration_seconds{namespace="lab",federatedjob="a"}', values: 0.75x40}
      - {series: 'fedcore_round_start_timestamp_seconds{namespace="lab",federatedjob="a"}', values: 0x19 1200x4 stale}
      - {series: 'fedcore_round_timeout_seconds{namespace="lab",federatedjob="a"}', values: 3600x40}
    alert_rule_test:
      - {alertname: FedCoreRoundStalled, eval_time: 23m, exp_alerts: []}  # 120 s at 22m is not above 120
      - alertname: FedCoreRoundStalled
        eval_time: 24m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a is stuck in a round
              description: Round has been open for 4m 0s, a round usually takes 750ms.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreRoundStalled.md
      - {alertname: FedCoreRoundStalled, eval_time: 25m, exp_alerts: []}  # the coordinator is gone

  - name: a quorum is lost, the alert outlives the coordinator's pod and ends with the loss, and b waits forever
    interval: 1m
    input_series:
      - {series: 'fedcore_phase{namespace="lab",federatedjob="a",phase="Degraded",pod="c-1"}', values: 0x4 1x1 stale}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="a",phase="Degraded",pod="c-2"}', values: _x7 1x2 0x5}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="a",phase="Running",pod="c-2"}', values: _x7 0x2 1x5}
      - {series: 'fedcore_workers{namespace="lab",federatedjob="a",state="training"}', values: 1x20}
      - {series: 'fedcore_workers{namespace="lab",federatedjob="a",state="idle"}', values: 1x20}
      - {series: 'fedcore_workers{namespace="lab",federatedjob="a",state="lost"}', values: 2x20}
      - {series: 'fedcore_declared_workers{namespace="lab",federatedjob="a"}', values: 4x20}
      - {series: 'fedcore_quorum_required_updates{namespace="lab",federatedjob="a"}', values: 3x20}
      - {series: 'fedcore_quorum_loss_grace_seconds{namespace="lab",federatedjob="a"}', values: 600x20}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="b",phase="Degraded"}', values: 0x10 1x9}
      - {series: 'fedcore_quorum_loss_grace_seconds{namespace="lab",federatedjob="b"}', values: 0x20}
      - {series: 'fedcore_workers{namespace="lab",federatedjob="b",state="idle"}', values: 0x20}
    promql_expr_test:
      - expr: federatedjob:fedcore_workers_live:sum{federatedjob="a"}
        eval_time: 5m
        exp_samples: [{labels: 'federatedjob:fedcore_workers_live:sum{namespace="lab",federatedjob="a"}', value: 2}]
    alert_rule_test:
      - {alertname: FedCoreQuorumLost, eval_time: 5m, exp_alerts: []}
      - alertname: FedCoreQuorumLost
        eval_time: 6m
        exp_alerts: &lost
          - exp_labels: {namespace: lab, federatedjob: a, severity: critical}
            exp_annotations:
              summary: Job lab/a has lost its quorum
              description: >-
                2 of 4 workers are live, a round requires 3 updates; after 10m 0s without a quorum the job fails.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreQuorumLost.md
      - {alertname: FedCoreQuorumLost, eval_time: 7m, exp_alerts: *lost}
      - {alertname: FedCoreQuorumLost, eval_time: 10m, exp_alerts: []}
      - alertname: FedCoreQuorumLost
        eval_time: 12m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: b, severity: critical}
            exp_annotations:
              summary: Job lab/b has lost its quorum
              description: 0 workers are live; the job waits forever.
              command: kubectl fedjob why b -n lab
              runbook_url: docs/runbooks/FedCoreQuorumLost.md

  - name: no worker to spare, unless the job never had one (b), or the quorum is lost already
    interval: 1m
    input_series:
      - {series: 'fedcore_workers{namespace="lab",federatedjob="a",state="idle"}', values: 4x4 3x4 4x4 3x20}
      - {series: 'fedcore_declared_workers{namespace="lab",federatedjob="a"}', values: 4x40}
      - {series: 'fedcore_quorum_required_updates{namespace="lab",federatedjob="a"}', values: 3x40}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="a",phase="Running"}', values: 1x14 0x20}
      - {series: 'fedcore_workers{namespace="lab",federatedjob="b",state="idle"}', values: 3x40}
      - {series: 'fedcore_declared_workers{namespace="lab",federatedjob="b"}', values: 3x40}
      - {series: 'fedcore_quorum_required_updates{namespace="lab",federatedjob="b"}', values: 3x40}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="b",phase="Running"}', values: 1x40}
    alert_rule_test:
      - {alertname: FedCoreQuorumAtRisk, eval_time: 4m, exp_alerts: []}
      - {alertname: FedCoreQuorumAtRisk, eval_time: 6m, exp_alerts: []}
      - alertname: FedCoreQuorumAtRisk
        eval_time: 7m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a has no worker to spare
              description: '3 of 4 workers are live and 3 are required: the next loss breaks the quorum.'
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreQuorumAtRisk.md
      - {alertname: FedCoreQuorumAtRisk, eval_time: 10m, exp_alerts: []}
      - {alertname: FedCoreQuorumAtRisk, eval_time: 25m, exp_alerts: []}

  - name: a worker lost for more than five minutes, but not of a job that has not begun (b) or has ended (c)
    interval: 1m
    input_series:
      - {series: 'fedcore_workers{namespace="lab",federatedjob="a",state="idle"}', values: 4x4 3x7 4x8}
      - {series: 'fedcore_declared_workers{namespace="lab",federatedjob="a"}', values: 4x20}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="a",phase="Running"}', values: 1x8 0x11}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="a",phase="Degraded"}', values: 0x8 1x11}
      - {series: 'fedcore_workers{namespace="lab",federatedjob="b",state="idle"}', values: 0x20}
      - {series: 'fedcore_declared_workers{namespace="lab",federatedjob="b"}', values: 4x20}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="b",phase="Starting"}', values: 1x20}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="b",phase="Running"}', values: 0x20}
      - {series: 'fedcore_workers{namespace="lab",federatedjob="c",state="idle"}', values: 0x20}
      - {series: 'fedcore_declared_workers{namespace="lab",federatedjob="c"}', values: 4x20}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="c",phase="Succeeded"}', values: 1x20}
    alert_rule_test:
      - {alertname: FedCoreWorkerLost, eval_time: 9m, exp_alerts: []}
      - alertname: FedCoreWorkerLost
        eval_time: 10m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a lacks workers
              description: 1 of 4 declared workers have not been live for five minutes.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreWorkerLost.md
      - {alertname: FedCoreWorkerLost, eval_time: 13m, exp_alerts: []}

  - name: 31 of 100 updates late is too much, 30 (b) is not, and of a job that had one bad moment (c) or was over within minutes (d) nothing is said
    interval: 1m
    input_series:
      - {series: 'fedcore_phase{namespace="lab",federatedjob="a",phase="Running"}', values: 1x60}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="b",phase="Running"}', values: 1x60}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="c",phase="Running"}', values: 1x60}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="d",phase="Running"}', values: 1x3 stale}
      - {series: 'fedcore_recent_stale_updates_ratio{namespace="lab",federatedjob="a"}', values: _ 0.31x19 0x40}
      - {series: 'fedcore_recent_stale_updates_ratio{namespace="lab",federatedjob="b"}', values: 0.3x60}
      - {series: 'fedcore_recent_stale_updates_ratio{namespace="lab",federatedjob="c"}', values: 0x20 0.5 0x39}
      - {series: 'fedcore_recent_stale_updates_ratio{namespace="lab",federatedjob="d"}', values: 0.9x3 stale}
    alert_rule_test:
      - {alertname: FedCoreStaleUpdates, eval_time: 15m, exp_alerts: []}
      - alertname: FedCoreStaleUpdates
        eval_time: 16m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a discards many late updates
              description: 31% of the recent updates arrived after their round had closed and were not counted.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreStaleUpdates.md
      - {alertname: FedCoreStaleUpdates, eval_time: 22m, exp_alerts: []}

  - name: an update is rejected, and a quarter of an hour later all is well
    interval: 1m
    input_series:
      - {series: 'fedcore_updates_total{namespace="lab",federatedjob="a",result="rejected"}', values: 0x4 1x40}
      - {series: 'fedcore_updates_total{namespace="lab",federatedjob="a",result="accepted"}', values: 0+8x44}
      - {series: 'fedcore_updates_rejected_total{namespace="lab",federatedjob="a",reason="non_finite"}', values: 0x4 1x40}
      - {series: 'fedcore_updates_rejected_total{namespace="lab",federatedjob="a",reason="norm"}', values: 0x44}
    alert_rule_test:
      - {alertname: FedCoreUpdatesRejected, eval_time: 4m, exp_alerts: []}
      - alertname: FedCoreUpdatesRejected
        eval_time: 10m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a rejects updates
              description: 'Updates rejected recently: about 1, for non_finite.'
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreUpdatesRejected.md
      - {alertname: FedCoreUpdatesRejected, eval_time: 21m, exp_alerts: []}

  - name: 7 unauthenticated requests a minute are too many, 5 (b) are not, those refused for another reason (c) are none, and a job that is over (d) has no door
    interval: 1m
    input_series:
      - {series: 'fedcore_phase{namespace="lab",federatedjob="a",phase="Running"}', values: 1x60}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="b",phase="Running"}', values: 1x60}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="c",phase="Running"}', values: 1x60}
      - {series: 'fedcore_phase{namespace="lab",federatedjob="d",phase="Running"}', values: 1x3 stale}
      - {series: 'fedcore_requests_refused_total{namespace="lab",federatedjob="d",reason="unauthorized"}', values: 0+600x3 stale}
      - {series: 'fedcore_requests_refused_total{namespace="lab",federatedjob="a",reason="unauthorized"}', values: 0+4x30 120x30}
      - {series: 'fedcore_requests_refused_total{namespace="lab",federatedjob="a",reason="certificate"}', values: 0+3x30 90x30}
      - {series: 'fedcore_requests_refused_total{namespace="lab",federatedjob="b",reason="unauthorized"}', values: 0+5x60}
      - {series: 'fedcore_requests_refused_total{namespace="lab",federatedjob="c",reason="busy"}', values: 0+60x60}
    alert_rule_test:
      - {alertname: FedCoreUnauthorizedRequests, eval_time: 11m, exp_alerts: []}  # d's rate outlives it by nearly ten minutes
      - {alertname: FedCoreUnauthorizedRequests, eval_time: 18m, exp_alerts: []}  # above since 9m, when ten minutes have so much in them
      - alertname: FedCoreUnauthorizedRequests
        eval_time: 19m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a receives requests without a valid token or certificate
              description: 0.12 requests a second were refused for their token or certificate over the last 10 minutes.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreUnauthorizedRequests.md
      - {alertname: FedCoreUnauthorizedRequests, eval_time: 35m, exp_alerts: []}

  - name: a coordinator is gone and comes back; that of b is there, c has not started one, and d is not masked by that of another namespace
    interval: 1m
    input_series:
      - {series: 'fedcore_operator_job_phase{namespace="lab",federatedjob="a",phase="Running"}', values: 1x20}
      - {series: 'fedcore_operator_job_current_round{namespace="lab",federatedjob="a"}', values: 7x20}
      - {series: 'fedcore_operator_job_restarts_total{namespace="lab",federatedjob="a",role="coordinator"}', values: 1x20}
      - {series: 'fedcore_operator_job_restarts_total{namespace="lab",federatedjob="a",role="worker"}', values: 5x20}
      - {series: 'fedcore_build_info{namespace="lab",federatedjob="a",component="coordinator",pod="c-1"}', values: 1x4 stale}
      - {series: 'fedcore_build_info{namespace="lab",federatedjob="a",component="coordinator",pod="c-2"}', values: _x10 1x9}
      - {series: 'fedcore_operator_job_phase{namespace="lab",federatedjob="b",phase="Degraded"}', values: 1x20}
      - {series: 'fedcore_build_info{namespace="lab",federatedjob="b",component="coordinator"}', values: 1x20}
      - {series: 'fedcore_operator_job_phase{namespace="lab",federatedjob="c",phase="Starting"}', values: 1x20}
      - {series: 'fedcore_operator_job_phase{namespace="lab",federatedjob="c",phase="Running"}', values: 0x20}
      - {series: 'fedcore_operator_job_phase{namespace="lab",federatedjob="d",phase="Running"}', values: 0x15 1x4}
      - {series: 'fedcore_build_info{namespace="other",federatedjob="d",component="coordinator"}', values: 1x20}
      - {series: 'fedcore_build_info{namespace="lab",federatedjob="d",component="worker"}', values: 1x20}
    alert_rule_test:
      - {alertname: FedCoreCoordinatorDown, eval_time: 6m, exp_alerts: []}
      - alertname: FedCoreCoordinatorDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: critical}
            exp_annotations:
              summary: The coordinator of job lab/a does not answer
              description: >-
                According to the operator the job is running in round 7, but its coordinator has not answered Prometheus for two minutes;
                restarts of the coordinator so far: 1.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreCoordinatorDown.md
      - {alertname: FedCoreCoordinatorDown, eval_time: 11m, exp_alerts: []}
      - alertname: FedCoreCoordinatorDown
        eval_time: 18m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: d, severity: critical}
            exp_annotations:
              summary: The coordinator of job lab/d does not answer
              description: According to the operator the job is running, but its coordinator has not answered Prometheus for two minutes.
              command: kubectl fedjob why d -n lab
              runbook_url: docs/runbooks/FedCoreCoordinatorDown.md

  - name: a job that failed is told of for an hour, one that completed (b) is not
    interval: 1m
    input_series:
      - {series: 'fedcore_operator_job_finished{namespace="lab",federatedjob="a",reason="QuorumLost"}', values: _x5 1x90}
      - {series: 'fedcore_operator_job_completion_timestamp_seconds{namespace="lab",federatedjob="a"}', values: 0x4 300x90}
      - {series: 'fedcore_operator_job_current_round{namespace="lab",federatedjob="a"}', values: 7x95}
      - {series: 'fedcore_operator_job_target_rounds{namespace="lab",federatedjob="a"}', values: 20x95}
      - {series: 'fedcore_operator_job_finished{namespace="lab",federatedjob="b",reason="Completed"}', values: _x5 1x90}
      - {series: 'fedcore_operator_job_finished{namespace="lab",federatedjob="private",reason="PrivacyBudgetSpent"}', values: _x5 1x90}
      - {series: 'fedcore_operator_job_completion_timestamp_seconds{namespace="lab",federatedjob="b"}', values: 0x4 300x90}
    alert_rule_test:
      - {alertname: FedCoreJobFailed, eval_time: 4m, exp_alerts: []}
      - alertname: FedCoreJobFailed
        eval_time: 5m
        exp_alerts: &failed
          - exp_labels: {namespace: lab, federatedjob: a, reason: QuorumLost, severity: warning}
            exp_annotations:
              summary: Job lab/a failed with QuorumLost
              description: It ended with QuorumLost in round 7 of 20.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreJobFailed.md
      - {alertname: FedCoreJobFailed, eval_time: 64m, exp_alerts: *failed}
      - {alertname: FedCoreJobFailed, eval_time: 65m, exp_alerts: []}

  - name: a job is refused until it is corrected; b only for a moment, and c has ended
    interval: 1m
    input_series:
      - {series: 'fedcore_operator_job_stalled{namespace="lab",federatedjob="a",reason="JobForbidden"}', values: 1x9 stale}
      - {series: 'fedcore_operator_job_stalled{namespace="lab",federatedjob="b",reason="PodForbidden"}', values: 1x3 stale}
      - {series: 'fedcore_operator_job_stalled{namespace="lab",federatedjob="c",reason="CannotContinue"}', values: 1x12}
      - {series: 'fedcore_operator_job_finished{namespace="lab",federatedjob="c",reason="Completed"}', values: 1x12}
    alert_rule_test:
      - {alertname: FedCoreJobRefused, eval_time: 4m, exp_alerts: []}
      - alertname: FedCoreJobRefused
        eval_time: 5m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, reason: JobForbidden, severity: warning}
            exp_annotations:
              summary: Job lab/a is refused with JobForbidden
              description: The operator has not accepted the job, or its latest change, for 5 minutes.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreJobRefused.md
      - {alertname: FedCoreJobRefused, eval_time: 10m, exp_alerts: []}

  - name: the only worker of a job is disrupted five times; each pod of b only once, and c has ended
    interval: 1m
    input_series:
      - {series: 'fedcore_operator_job_disruptions_total{namespace="lab",federatedjob="a",role="worker"}', values: 0x30 1+1x4 5x40}
      - {series: 'fedcore_operator_job_disruptions_total{namespace="lab",federatedjob="a",role="coordinator"}', values: 0x75}
      - {series: 'fedcore_operator_job_desired_workers{namespace="lab",federatedjob="a"}', values: 1x75}
      - {series: 'fedcore_operator_job_disruptions_total{namespace="lab",federatedjob="b",role="worker"}', values: 0x30 20x44}
      - {series: 'fedcore_operator_job_disruptions_total{namespace="lab",federatedjob="b",role="coordinator"}', values: 0x30 1x44}
      - {series: 'fedcore_operator_job_desired_workers{namespace="lab",federatedjob="b"}', values: 20x75}
      - {series: 'fedcore_operator_job_disruptions_total{namespace="lab",federatedjob="c",role="worker"}', values: 0x30 9x44}
      - {series: 'fedcore_operator_job_desired_workers{namespace="lab",federatedjob="c"}', values: 1x75}
      - {series: 'fedcore_operator_job_finished{namespace="lab",federatedjob="c",reason="Completed"}', values: _x32 1x43}
    alert_rule_test:
      - {alertname: FedCoreRepeatedDisruptions, eval_time: 34m, exp_alerts: []}
      - alertname: FedCoreRepeatedDisruptions
        eval_time: 35m
        exp_alerts:
          - exp_labels: {namespace: lab, federatedjob: a, severity: warning}
            exp_annotations:
              summary: Job lab/a keeps losing pods
              description: About 5 of its pods were disrupted in the last 30 minutes. They are replaced without limit.
              command: kubectl fedjob why a -n lab
              runbook_url: docs/runbooks/FedCoreRepeatedDisruptions.md
      - {alertname: FedCoreRepeatedDisruptions, eval_time: 62m, exp_alerts: []}

  - name: one failed reconcile in nine is too many, one in ten (two) is not
    interval: 1m
    input_series:
      - {series: 'fedcore_operator_reconcile_duration_seconds_count{namespace="one",result="error"}', values: 0+1x25 25x40}
      - {series: 'fedcore_operator_reconcile_duration_seconds_count{namespace="one",result="done"}', values: 0+6x65}
      - {series: 'fedcore_operator_reconcile_duration_seconds_count{namespace="one",result="requeue"}', values: 0+2x65}
      - {series: 'fedcore_operator_reconcile_errors_total{namespace="one",class="throttled"}', values: 0+1x25 25x40}
      - {series: 'fedcore_operator_reconcile_errors_total{namespace="one",class="api"}', values: 0x65}
      - {series: 'fedcore_operator_reconcile_duration_seconds_count{namespace="two",result="error"}', values: 0+1x65}
      - {series: 'fedcore_operator_reconcile_duration_seconds_count{namespace="two",result="done"}', values: 0+9x65}
    alert_rule_test:
      - {alertname: FedCoreOperatorErrors, eval_time: 10m, exp_alerts: []}
      - alertname: FedCoreOperatorErrors
        eval_time: 11m
        exp_alerts:
          - exp_labels: {namespace: one, severity: warning}
            exp_annotations:
              summary: Reconciles of the operator in one fail
              description: '11.11% of its reconciles in the last 10 minutes failed. Causes: throttled.'
              command: kubectl logs -l app.kubernetes.io/name=fedcore,app.kubernetes.io/component=operator --tail 200 -n one
              runbook_url: docs/runbooks/FedCoreOperatorErrors.md
      - {alertname: FedCoreOperatorErrors, eval_time: 40m, exp_alerts: []}

  - name: the operator is gone and comes back; coordinators do not stand in for it
    interval: 1m
    input_series:
      - {series: 'fedcore_build_info{namespace="fedcore-system",component="operator",pod="o-1"}', values: 1x3 stale}
      - {series: 'fedcore_build_info{namespace="fedcore-system",component="operator",pod="o-2"}', values: _x12 1x9}
      - {series: 'fedcore_build_info{namespace="lab",federatedjob="a",component="coordinator"}', values: 1x20}
    alert_rule_test:
      - {alertname: FedCoreOperatorDown, eval_time: 8m, exp_alerts: []}
      - alertname: FedCoreOperatorDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {component: operator, severity: critical}
            exp_annotations:
              summary: The FedCore operator is down
              description: No operator has answered Prometheus for 5 minutes. Running jobs continue, but processes that end are not restarted.
              command: kubectl get pods -A -l app.kubernetes.io/name=fedcore,app.kubernetes.io/component=operator
              runbook_url: docs/runbooks/FedCoreOperatorDown.md
      - {alertname: FedCoreOperatorDown, eval_time: 12m, exp_alerts: []}
