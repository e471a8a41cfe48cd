# The Grafana dashboards. `make dashboards` generates their JSON for the chart, and the tables of docs/reference/dashboards.md. The names are Grafana's own.
# In queries, <name> stands for one of these parts. $window is a variable, because Grafana's $__rate_interval covers only four scrapes: if a
# round takes longer, that range often contains no update, and quantiles have gaps.
# A dashboard opens with its `rows`. Each entry of `collapsed` is a heading with further rows, which open on a click.
parts:
  job: namespace=~"$namespace", federatedjob=~"$federatedjob"
  each: <job>, worker=~"$worker"
  # Only the newest process, because the time range may include replaced coordinators.
  newest: and on (instance) topk(1, last_over_time(process_start_time_seconds{<job>}[$__range]))
  # Only times at which the job was running, because its workers leave at the end.
  running: and on () fedcore_phase{<job>, phase=~"Running|Degraded"} == 1
  # The same, but only once no coordinator answers. While one does, a series that it lacks is not to be taken from the past.
  ended: <newest> unless on () fedcore_phase{<job>}
  # -1 if the job exists, which a panel shows as a word.
  unknown: max(last_over_time(fedcore_declared_workers{<job>}[$__range])) * 0 - 1
  # When each worker's series last existed while the job was running.
  seen: max by (worker) (max_over_time((timestamp(fedcore_worker_up{<each>}) <running>)[$__range:$__interval]))

dashboard:
  schemaVersion: 41
  tags: [fedcore]
  timezone: ""
  editable: false
  graphTooltip: 1
  time: {from: now-1h, to: now}
  refresh: 10s
  links: [{title: FedCore, type: dashboards, icon: dashboard, tags: [fedcore], asDropdown: false, includeVars: true, keepTime: true}]

menus:
  - {type: datasource, name: datasource, label: Data source, query: prometheus, multi: false, includeAll: false}
  - type: interval
    name: window
    label: Window
    description: Time range for rates and quantiles; choose more than the duration of a round
    query: 30s,1m,5m,10m,30m,1h,6h,1d
    current: &window {text: 10m, value: 10m, selected: true}
    options:
      - {text: 30s, value: 30s}
      - {text: 1m, value: 1m}
      - {text: 5m, value: 5m}
      - *window
      - {text: 30m, value: 30m}
      - {text: 1h, value: 1h}
      - {text: 6h, value: 6h}
      - {text: 1d, value: 1d}
    auto: false

# Colors are reserved for values that need attention.
styles:
  number: &number
    type: stat
    options: &number-options
      graphMode: none
      colorMode: value
      justifyMode: auto
      wideLayout: true
      showPercentChange: false
      reduceOptions: {calcs: [lastNotNull], values: false}
      percentChangeColorMode: standard
      orientation: auto
      textMode: value
    defaults:
      unit: none
      mappings: []
      thresholds: &plain {mode: absolute, steps: [{value: null, color: text}]}
      color: {mode: thresholds}
      noValue: "-"
  numbers:
    <<: *number
    options: {<<: *number-options, textMode: value_and_name, wideLayout: false, text: {titleSize: 16, valueSize: 32}}
  lines: &lines
    type: timeseries
    options: &lines-options
      legend: {displayMode: list, placement: bottom, showLegend: true, calcs: []}
      tooltip: {mode: multi, sort: desc}
    defaults: &lines-defaults
      unit: none
      min: 0
      thresholds: *plain
      color: {mode: palette-classic}
      # Lines continue over gaps of up to a minute, such as a failed scrape.
      custom: &line {lineWidth: 2, lineInterpolation: linear, fillOpacity: 0, showPoints: auto, spanNulls: 60000, axisBorderShow: false}
  ranking:
    <<: *lines
    options:
      <<: *lines-options
      legend: {displayMode: table, placement: right, showLegend: true, calcs: [lastNotNull], sortBy: Last *, sortDesc: true}
  stacked:
    <<: *lines
    defaults: {<<: *lines-defaults, custom: {<<: *line, lineWidth: 1, fillOpacity: 60, stacking: {mode: normal, group: A}}}
  bars:
    type: bargauge
    options:
      displayMode: basic
      valueMode: text
      namePlacement: auto
      showUnfilled: true
      sizing: auto
      minVizWidth: 8
      minVizHeight: 16
      maxVizHeight: 24
      legend: {displayMode: list, placement: bottom, showLegend: false, calcs: []}
      reduceOptions: {calcs: [lastNotNull], values: false}
      orientation: horizontal
    defaults: {unit: none, decimals: 1, min: 0, thresholds: *plain, color: {mode: fixed, fixedColor: blue}, noValue: "-"}
  table:
    type: table
    options: {frameIndex: 0, showHeader: true, showTypeIcons: false, footer: {show: false, reducer: [], countRows: false}, cellHeight: sm}
    defaults: {unit: none, thresholds: *plain, noValue: "-"}

boards:
  fedcore-overview:
    title: FedCore / Overview
    description: All federated jobs of a cluster, and the operator. Requires the operator's metrics.
    variables:
      namespace: {label: Namespace, query: "label_values(fedcore_operator_job_info, namespace)", several: true}
    rows:
      - height: 4
        panels:
          - title: Jobs by phase
            style: numbers
            width: 8
            description: >-
              Number of existing jobs, independent of the time range. Good: Running and Succeeded. If a job is Pending for long, the cluster
              has no capacity, or the job was not accepted.
            defaults: {decimals: 0}
            colors: {Degraded: red, Failed: red, Succeeded: green}
            queries:
              "{{phase}}": sum by (phase) (max by (namespace, phase) (fedcore_operator_jobs{namespace=~"$namespace"})) > 0
          - title: Ended in the time range
            style: numbers
            width: 5
            description: 'Number of jobs that ended within the time range, including deleted ones. Good: none failed.'
            defaults: {decimals: 0}
            colors: {succeeded: green}
            overrides:
              failed: {thresholds: {mode: absolute, steps: [{value: null, color: text}, {value: 1, color: red}]}}
            queries:
              succeeded: >-
                count(max by (namespace, federatedjob) (last_over_time(fedcore_operator_job_phase{namespace=~"$namespace",
                phase="Succeeded"}[$__range])) == 1 and on (namespace, federatedjob)
                last_over_time(fedcore_operator_job_completion_timestamp_seconds{namespace=~"$namespace"}[$__range]) > time() - $__range_s)
                or vector(0)
              failed: >-
                count(max by (namespace, federatedjob) (last_over_time(fedcore_operator_job_phase{namespace=~"$namespace",
                phase="Failed"}[$__range])) == 1 and on (namespace, federatedjob)
                last_over_time(fedcore_operator_job_completion_timestamp_seconds{namespace=~"$namespace"}[$__range]) > time() - $__range_s)
                or vector(0)
          - title: Below quorum
            style: number
            width: 3
            description: >-
              Number of jobs that wait because they have too few live workers. Good: 0. They fail after their loss grace period.
            defaults: {decimals: 0, thresholds: {mode: absolute, steps: [{value: null, color: green}, {value: 1, color: red}]}}
            queries:
              "": >-
                count(max by (namespace, federatedjob) (fedcore_operator_job_phase{namespace=~"$namespace", phase="Degraded"}) == 1) or
                vector(0)
          - title: Workers
            style: numbers
            width: 5
            description: >-
              Number of workers of all running jobs. Good: as many are ready as desired. If fewer are ready for long, check for pending
              pods.
            defaults: {decimals: 0}
            queries:
              ready: >-
                sum(max by (namespace, federatedjob) (fedcore_operator_job_ready_workers{namespace=~"$namespace"}) and on (namespace,
                federatedjob) fedcore_operator_job_phase{namespace=~"$namespace", phase=~"Starting|Running|Degraded"} == 1) or vector(0)
              desired: >-
                sum(max by (namespace, federatedjob) (fedcore_operator_job_desired_workers{namespace=~"$namespace"}) and on (namespace,
                federatedjob) fedcore_operator_job_phase{namespace=~"$namespace", phase=~"Starting|Running|Degraded"} == 1) or vector(0)
          - title: Alerts firing
            style: number
            width: 3
            description: 'Number of firing FedCore alerts, if their rules are installed. Good: 0. Each alert links to its runbook.'
            defaults: {decimals: 0, thresholds: {mode: absolute, steps: [{value: null, color: green}, {value: 1, color: red}]}}
            queries:
              "": count(ALERTS{alertname=~"FedCore.*", alertstate="firing"}) or vector(0)
      - height: 8
        panels:
          - title: Jobs
            style: table
            description: >-
              All existing jobs. Good: ready workers stay at or above required, and the main metric improves. Click on a job to open its
              dashboard.
            options: {sortBy: [{displayName: Job, desc: false}]}
            overrides:
              Job:
                links:
                  - title: Open this run
                    url: "/d/fedcore-run?${datasource:queryparam}&${__url_time_range}&var-namespace=${__data.fields.Namespace}&var-federatedjob=${__value.text}"
              Phase:
                mappings: [{type: value, options: {Succeeded: {color: green}, Degraded: {color: red}, Failed: {color: red}}}]
                custom.cellOptions: {type: color-text}
              Main metric: {decimals: 3}
            labels: {namespace: Namespace, federatedjob: Job, phase: Phase}
            queries:
              "": max by (namespace, federatedjob, phase) (fedcore_operator_job_phase{namespace=~"$namespace"}) == 1
              Round: max by (namespace, federatedjob) (fedcore_operator_job_current_round{namespace=~"$namespace"})
              Target: max by (namespace, federatedjob) (fedcore_operator_job_target_rounds{namespace=~"$namespace"})
              Workers ready: max by (namespace, federatedjob) (fedcore_operator_job_ready_workers{namespace=~"$namespace"})
              Required: max by (namespace, federatedjob) (fedcore_operator_job_required_workers{namespace=~"$namespace"})
              Main metric: max by (namespace, federatedjob) (fedcore_operator_job_main_metric{namespace=~"$namespace"})
              Best round: max by (namespace, federatedjob) (fedcore_operator_job_best_round{namespace=~"$namespace"})
              Restarts: >-
                sum by (namespace, federatedjob) (max by (namespace, federatedjob, role)
                (fedcore_operator_job_restarts_total{namespace=~"$namespace"}))
      - height: 8
        panels:
          - title: Main metric by job
            style: ranking
            description: 'The main metric (evaluation.metric) of each job''s global model. Good: it improves and levels off.'
            defaults: {decimals: 3, custom: {lineInterpolation: stepAfter}}
            queries:
              "{{namespace}}/{{federatedjob}}: {{metric}}": >-
                max by (namespace, federatedjob, metric) (fedcore_operator_job_main_metric{namespace=~"$namespace"})
          - title: Rounds per minute by job
            style: ranking
            description: >-
              Number of completed rounds. Good: a steady rate until the end of the job. If it falls to 0 earlier, the job is stalled.
            queries:
              "{{namespace}}/{{federatedjob}}": >-
                60 * sum by (namespace, federatedjob) (rate(fedcore_rounds_total{namespace=~"$namespace", outcome!="aborted"}[$window]))
      - height: 8
        panels:
          - title: Restarts and disruptions
            style: lines
            description: >-
              Number of replaced pods within the window. Restarts follow failures and are limited. Disruptions, such as drains, preemptions
              and evictions, are not. Good: only expected drains.
            defaults: {decimals: 0}
            queries:
              "{{role}} restarts": >-
                round(sum by (role) (max by (namespace, federatedjob, role)
                (increase(fedcore_operator_job_restarts_total{namespace=~"$namespace"}[$window]))))
              "{{role}} disruptions": >-
                round(sum by (role) (max by (namespace, federatedjob, role)
                (increase(fedcore_operator_job_disruptions_total{namespace=~"$namespace"}[$window]))))
          - title: Job duration
            style: lines
            description: >-
              Duration of jobs that ended within the window, in all namespaces. There are gaps if none ended. What is good depends on your
              jobs.
            defaults: {unit: s}
            colors: {p50: green, p95: orange}
            queries:
              p50: histogram_quantile(0.5, sum by (le) (rate(fedcore_operator_job_duration_seconds_bucket[$window])))
              p95: histogram_quantile(0.95, sum by (le) (rate(fedcore_operator_job_duration_seconds_bucket[$window])))
          - title: Time to first round
            style: lines
            description: >-
              Time from the creation of a job to the start of round 1: scheduling, image pulls and start of the processes. Good: below a
              minute if the images are on the nodes.
            defaults: {unit: s}
            colors: {p50: green, p95: orange}
            queries:
              p50: histogram_quantile(0.5, sum by (le) (rate(fedcore_operator_job_time_to_first_round_seconds_bucket[$window])))
              p95: histogram_quantile(0.95, sum by (le) (rate(fedcore_operator_job_time_to_first_round_seconds_bucket[$window])))
      - height: 8
        panels:
          - title: Reconcile duration
            style: lines
            description: >-
              Time that the operator takes to process a job once. Good: p95 below a second. If it grows with the number of jobs, the API
              server is slow; see the API requests below.
            defaults: {unit: s}
            colors: {p50: green, p95: orange, p99: red}
            queries:
              p50: histogram_quantile(0.5, sum by (le) (rate(fedcore_operator_reconcile_duration_seconds_bucket[$window])))
              p95: histogram_quantile(0.95, sum by (le) (rate(fedcore_operator_reconcile_duration_seconds_bucket[$window])))
              p99: histogram_quantile(0.99, sum by (le) (rate(fedcore_operator_reconcile_duration_seconds_bucket[$window])))
          - title: Reconciles by result, per minute
            style: lines
            description: >-
              Done: nothing more to do. Requeue: scheduled again at a known time. Error: retried with increasing delay. Good: almost no
              errors.
            colors: {done: green, requeue: blue, error: red}
            queries:
              "{{result}}": 60 * sum by (result) (rate(fedcore_operator_reconcile_duration_seconds_count[$window]))
          - title: Queue depth
            style: lines
            description: >-
              Maximum number of jobs that waited for the operator at the same time, within the window. Good: low. If it stays high, the
              operator is overloaded.
            defaults: {decimals: 0, custom: {fillOpacity: 10}}
            queries:
              due: max(max_over_time(fedcore_operator_queue_depth[$window]))
      - height: 8
        panels:
          - title: API requests, per minute
            style: lines
            description: >-
              Requests to the Kubernetes API by verb and status code. Good: 200 and 201, and sometimes 409. 429: the API server limits the
              operator. 403: the operator lacks a permission.
            queries:
              "{{verb}} {{code}}": 60 * sum by (verb, code) (rate(fedcore_operator_kube_requests_total[$window]))
          - title: Watch age
            style: lines
            description: >-
              Longest time without an event of a watch, within the window. Good: seconds while pods change. It grows if nothing changes. If
              it grows although there are changes, the watch is stuck.
            defaults: {unit: s}
            queries:
              "{{resource}}": >-
                max_over_time((time() - max by (resource) (fedcore_operator_watch_last_event_timestamp_seconds > 0))[$window:$__interval])
          - title: Progress polls by result, per minute
            style: lines
            description: >-
              Requests of the operator for the progress of each coordinator. Good: ok, and refused while a coordinator starts. Timeout: the
              coordinator is overloaded, or a NetworkPolicy blocks the operator.
            colors: {ok: green, timeout: orange, refused: blue, invalid: red}
            queries:
              "{{result}}": 60 * sum by (result) (rate(fedcore_operator_progress_polls_total[$window]))

  fedcore-run:
    title: FedCore / Run
    description: Progress, quorum, times and errors of one federated job. Requires the coordinator's metrics.
    variables: &of-job
      namespace: {label: Namespace, query: "label_values(fedcore_run_info, namespace)", several: true}
      federatedjob: {label: Job, query: 'label_values(fedcore_run_info{namespace=~"$namespace"}, federatedjob)'}
    # A finished coordinator is scraped only once more, which a step between two scrapes could miss.
    annotations: &marks
      Coordinator started: {iconColor: blue, expr: "process_start_time_seconds{<job>} * 1000"}
      Finished: {iconColor: purple, expr: "last_over_time(fedcore_run_end_timestamp_seconds{<job>}[$__interval]) * 1000 > 0"}
    rows:
      - height: 4
        panels:
          - title: Phase
            style: number
            width: 4
            description: >-
              State of the job. Good: Running or Succeeded. Degraded: too few live workers for a quorum. Failed: `kubectl fedjob why` and
              the summary of the run explain the reason.
            options: {textMode: name, text: {valueSize: 30}}
            colors: {Succeeded: green, Degraded: red, Failed: red}
            queries:
              "{{phase}}": (last_over_time(fedcore_phase{<job>}[$__range]) == 1) <newest>
          - title: Round
            style: numbers
            width: 4
            description: >-
              Current or last round, and the number of rounds to train. Good: the first number grows until it reaches the second.
            defaults: {decimals: 0}
            queries:
              now: max(last_over_time(fedcore_current_round{<job>}[$__range]) <newest>)
              of: max(last_over_time(fedcore_target_rounds{<job>}[$__range]) <newest>)
          - title: Time left
            style: numbers
            width: 6
            description: >-
              Estimates for the open round and for all rounds, from the workers' progress and the usual duration of a round. A wait for
              lost workers is not included. Good: both fall. Unknown: the round waits only for lost workers, or for one that is slower than
              last time and reports no progress.
            defaults:
              unit: s
              mappings: [{type: value, options: {"-1": {text: unknown}}}]
            queries:
              round: max(fedcore_round_remaining_seconds{<job>} or last_over_time(fedcore_round_remaining_seconds{<job>}[$__range]) <ended>) or <unknown>
              job: max(fedcore_run_remaining_seconds{<job>} or last_over_time(fedcore_run_remaining_seconds{<job>}[$__range]) <ended>) or <unknown>
          - title: Workers to spare
            style: number
            width: 4
            description: >-
              Number of workers that the job could still lose without losing its quorum. Good: 1 or more. At 0, the loss of another worker breaks the quorum. A
              finished job shows its last value.
            defaults:
              decimals: 0
              thresholds: {mode: absolute, steps: [{value: null, color: red}, {value: 0, color: orange}, {value: 1, color: green}]}
            queries:
              "": >-
                last_over_time((sum(fedcore_workers{<job>, state=~"training|idle"}) - max(fedcore_quorum_required_updates{<job>})
                <running>)[$__range:$__interval])
          - title: Main metric
            style: numbers
            width: 6
            description: >-
              The main metric (evaluation.metric) of the last evaluated global model, and its best value so far. Without an evaluation,
              the training loss. What is good depends on the task.
            defaults: {decimals: 3}
            queries:
              "{{metric}}": >-
                max by (metric) (last_over_time(fedcore_eval_main_metric{<job>}[$__range]) <newest>)
                or on () label_replace(max(last_over_time(fedcore_train_loss{<job>}[$__range]) <newest>), "metric", "training loss", "", "")
              best: max(last_over_time(fedcore_eval_best_metric{<job>}[$__range]) <newest>)
      - height: 8
        panels:
          - title: Learning curve
            style: lines
            description: >-
              The main metric (evaluation.metric) of the global model; without an evaluation, the training loss. Good: it improves and levels
              off. The row Model has all other metrics.
            defaults: {min: null, decimals: 3}
            queries:
              "{{metric}}": >-
                max by (metric) (fedcore_eval_main_metric{<job>})
                or on () label_replace(max(fedcore_train_loss{<job>}), "metric", "training loss", "", "")
          - title: Quorum
            style: lines
            description: >-
              The workers that were asked to train in each round, and those that answered in time. Good: the answers stay above the dashed line and
              close to the requests. The gap between them is the number of stragglers. Restarted: workers whose new process has joined within the
              window.
            defaults: {decimals: 0, custom: {lineInterpolation: stepAfter}}
            colors: {in the job: "#8e8e8e", asked to train: blue, answered in time: green, restarted: orange}
            overrides:
              needed: {color: red, custom.lineStyle: {fill: dash, dash: [8, 6]}, custom.fillOpacity: 0, custom.lineWidth: 2}
            queries:
              in the job: max(fedcore_declared_workers{<job>})
              asked to train: max(fedcore_last_round_participants{<job>})
              answered in time: max(fedcore_last_round_accepted_updates{<job>})
              needed: max(fedcore_quorum_required_updates{<job>})
              restarted: round(sum(increase(fedcore_worker_registrations_total{<job>, kind="restart"}[$window])))
      - height: 8
        panels:
          - title: Slowest workers, time per epoch
            style: bars
            description: >-
              Each worker's last round trip, divided by the epochs that it was given, for the five slowest. Good: similar bars. A long one
              holds up the rounds, unless the policy balanced gives that worker less work.
            defaults: {unit: s, decimals: 2}
            queries:
              "{{worker}}": >-
                sort_desc(topk(5, max by (worker) (last_over_time((fedcore_worker_last_round_trip_seconds{<job>}
                / (fedcore_worker_assigned_epochs{<job>} > 0))[$__range:$__interval]))))
          - title: Progress in the round
            style: table
            description: >-
              How much of its work each worker has done in the open or last round, and whether the round waits for it. Those that are
              furthest behind come first. Good: all advance together. A lost worker keeps its last progress.
            options: {sortBy: [{displayName: Progress, desc: false}]}
            overrides:
              Progress:
                unit: percentunit
                decimals: 0
                min: 0
                max: 1
                color: blue
                custom.cellOptions: {type: gauge, mode: basic, valueDisplayMode: text}
              Round waits for it:
                mappings: [{type: value, options: {"0": {text: "no"}, "1": {text: "yes"}, "2": {text: "yes, lost", color: red}}}]
                custom.cellOptions: {type: color-text}
                custom.width: 160
              Worker: {custom.width: 150}
              Time left: {unit: s, custom.width: 120}
            labels: {worker: Worker}
            queries:
              Progress: max by (worker) (fedcore_worker_progress_ratio{<job>} or last_over_time(fedcore_worker_progress_ratio{<job>}[$__range]) <ended>)
              Round waits for it: >-
                2 * max by (worker) (fedcore_worker_awaited{<job>} == 1 unless on (worker) fedcore_worker_up{<job>} == 1)
                or max by (worker) (fedcore_worker_awaited{<job>} or 0 * last_over_time(fedcore_worker_awaited{<job>}[$__range]) <ended>)
              Time left: >-
                max by (worker) (fedcore_worker_remaining_seconds{<job>} or 0 * last_over_time(fedcore_worker_remaining_seconds{<job>}[$__range])
                <ended>)
    collapsed:
      Model:
        - height: 8
          panels:
            - title: Metrics
              style: lines
              width: 10
              description: >-
                The task's metrics of the global model, and with the prefix train_ those from training. Good: they improve and level off. A
                lasting decline can mean that the data has changed or that the learning rate is too high.
              defaults: {custom: {lineInterpolation: stepAfter}}
              queries:
                "{{metric}}": >-
                  max by (metric) (fedcore_eval_metric{<job>}
                  or label_replace(fedcore_eval_accuracy_ratio{<job>}, "metric", "accuracy", "", "")
                  or label_join(label_replace(fedcore_train_metric{<job>}, "prefix", "train", "", ""), "metric", "_", "prefix", "metric"))
            - title: Loss
              style: lines
              width: 10
              description: >-
                Evaluation: loss of the global model on validation data. Training: loss that the workers report for their own data. Good: both
                decrease. If only the training loss decreases, the model overfits.
              defaults: {custom: {lineInterpolation: stepAfter}}
              colors: {evaluation: blue, training: purple}
              queries:
                evaluation: max(fedcore_eval_loss{<job>})
                training: max(fedcore_train_loss{<job>})
            - title: Epsilon spent
              style: number
              width: 4
              description: >-
                Maximum privacy budget spent by any worker; "off" without spec.privacy. Good: it reaches spec.privacy.epsilon in the
                last round. If it does so earlier, training was repeated, and the job may end before its last round.
              options: {text: {valueSize: 44}}
              defaults:
                decimals: 2
                mappings: [{type: value, options: {"-1": {text: "off"}}}]
              queries:
                "": >-
                  max(last_over_time(fedcore_privacy_spent_epsilon{<job>}[$__range]) <newest>)
                  or <unknown>
      Rounds and workers:
        - height: 4
          panels:
            - title: Quorum now
              style: number
              description: >-
                Whether there are enough live workers for a round. Good: met. If it is lost for longer than the loss grace period, the job
                fails. A finished job shows its last value.
              defaults: {mappings: [{type: value, options: {"0": {text: lost, color: red}, "1": {text: met, color: green}}}]}
              queries:
                "": last_over_time((max(fedcore_quorum_met{<job>}) <running>)[$__range:$__interval])
            - title: Goodput
              style: number
              description: >-
                Share of the workers' time that has gone into training that counted. Good: above 80 %. Otherwise the dashboard Workers shows
                whether they wait, transfer or miss rounds.
              defaults: {unit: percentunit, decimals: 0}
              queries:
                "": max(last_over_time(fedcore_goodput_ratio{<job>}[$__range]) <newest>)
            - title: Late updates
              style: number
              description: >-
                Fraction of updates that arrived after the end of their round and were not counted. Good: below 10 %. Above 30 %, the quorum is
                too low or the workload too large for these workers.
              defaults:
                unit: percentunit
                decimals: 1
                thresholds: {mode: absolute, steps: [{value: null, color: green}, {value: 0.1, color: orange}, {value: 0.3, color: red}]}
              queries:
                "": >-
                  sum(rate(fedcore_updates_total{<job>, result="stale"}[$__range])) / (sum(rate(fedcore_updates_total{<job>}[$__range])) > 0)
        - height: 8
          panels:
            - title: Round duration
              style: lines
              description: >-
                Exact duration of the last closed round, the median of the last five, and the age of the open round. Good: steady. If the
                open round rises far above the others, it is held up.
              defaults: {unit: s, custom: {lineInterpolation: stepAfter}}
              colors: {last: green, usual: blue}
              overrides:
                open: {color: "#8e8e8e", custom.lineWidth: 1, custom.lineInterpolation: linear}
              queries:
                last: max(fedcore_last_round_duration_seconds{<job>})
                usual: max(fedcore_usual_round_duration_seconds{<job>})
                open: max(timestamp(fedcore_round_start_timestamp_seconds{<job>}) - (fedcore_round_start_timestamp_seconds{<job>} > 0))
            - title: Worker round trip
              style: lines
              description: >-
                Exact time from sending a task to receiving its update, by each worker's last one: download, training and upload. Good: the
                slowest is close to the median. If it is much higher, there are stragglers.
              defaults: {unit: s, custom: {lineInterpolation: stepAfter}}
              colors: {fastest: blue, median: green, slowest: orange}
              queries:
                "{{rank}}": max by (rank) (fedcore_last_round_trip_seconds{<job>})
        - height: 8
          panels:
            - title: Round time breakdown
              style: lines
              description: >-
                Mean durations per round, on a logarithmic scale. Quorum wait: from the first update to the last required one. Overhead:
                everything except the work of the slowest accepted worker; it includes aggregation and checkpoint. Good: the overhead is
                small.
              defaults: {unit: s, min: null, custom: {scaleDistribution: {type: log, log: 10}}}
              colors: {quorum wait: orange, overhead: blue, aggregation: green, checkpoint: purple}
              queries:
                quorum wait: >-
                  sum(rate(fedcore_quorum_wait_seconds_sum{<job>}[$window])) / (sum(rate(fedcore_quorum_wait_seconds_count{<job>}[$window])) >
                  0)
                overhead: >-
                  sum(rate(fedcore_round_overhead_seconds_sum{<job>}[$window])) /
                  (sum(rate(fedcore_round_overhead_seconds_count{<job>}[$window])) > 0)
                aggregation: >-
                  sum(rate(fedcore_aggregation_seconds_sum{<job>}[$window])) / (sum(rate(fedcore_aggregation_seconds_count{<job>}[$window])) >
                  0)
                checkpoint: >-
                  sum(rate(fedcore_checkpoint_seconds_sum{<job>}[$window])) / (sum(rate(fedcore_checkpoint_seconds_count{<job>}[$window])) >
                  0)
            - title: Workers by state
              style: stacked
              description: >-
                Number of registered workers, averaged over the window. Good: the total equals the declared number, and none is lost. If many
                are idle, fast workers wait for slow ones.
              colors: {training: green, idle: blue, lost: red}
              queries:
                "{{state}}": sum by (state) (avg_over_time(fedcore_workers{<job>}[$window]))
            - title: Least work
              style: lines
              description: >-
                Epochs per round of the five workers that get the fewest in the time range; 0 or a gap while a worker is gone. Good: level
                lines. With the policy balanced, slow workers lie below the others.
              defaults: {custom: {lineInterpolation: stepAfter}}
              queries:
                "{{worker}}": >-
                  max by (worker) (fedcore_worker_assigned_epochs{<job>} * fedcore_worker_up{<job>}) and on (worker) bottomk(5, min by (worker)
                  (avg_over_time(fedcore_worker_assigned_epochs{<job>}[$__range] @ end()))) <running>
        - height: 8
          panels:
            - title: Updates by result, per minute
              style: lines
              description: >-
                Good: almost all are accepted. Late: the round had ended. Duplicate: sent again after a broken connection and counted once.
                Rejected: failed a check; another panel shows the reasons.
              colors: {accepted: green, duplicate: blue, rejected: red}
              overrides:
                stale: {displayName: late, color: orange}
              queries:
                "{{result}}": 60 * sum by (result) (rate(fedcore_updates_total{<job>}[$window]))
            - title: Rounds by outcome, per minute
              style: stacked
              description: >-
                Full: all updates were accepted. Quorum: ended with the required number. Aborted: the job ended during the round. Good: a
                steady rate, mostly full.
              colors: {full: green, quorum: orange, aborted: red}
              queries:
                "{{outcome}}": 60 * sum by (outcome) (rate(fedcore_rounds_total{<job>}[$window]))
      Coordinator:
        - height: 8
          panels:
            - title: Payload
              style: lines
              description: >-
                Size of sent weights and received updates, without headers. Good: about the model's size times the number of participants per
                round, in each direction.
              defaults: {unit: Bps}
              colors: {sent: blue, received: green}
              queries:
                "{{direction}}": sum by (direction) (rate(fedcore_payload_bytes_total{<job>}[$window]))
            - title: Requests, p95 by method
              style: lines
              description: >-
                Processing time of requests, without the waiting time of long polls. Good: milliseconds, except for transfers of weights. If
                all increase together, the coordinator lacks CPU or its disk is slow.
              defaults: {unit: s}
              queries:
                "{{method}}": histogram_quantile(0.95, sum by (le, method) (rate(fedcore_rpc_duration_seconds_bucket{<job>}[$window]))) >= 0
            - title: Refused and rejected
              style: lines
              description: >-
                Number of refused requests and rejected updates within the window, by reason. Good: none. Unauthorized: a worker has an old
                token, or an unknown client is trying to connect.
              defaults: {decimals: 0}
              queries:
                "requests {{reason}}": >-
                  round(sum by (reason) (increase(fedcore_requests_refused_total{<job>}[$window]))) > 0 or on ()
                  round(sum(increase(fedcore_requests_refused_total{<job>}[$window])))
                "updates {{reason}}": >-
                  round(sum by (reason) (increase(fedcore_updates_rejected_total{<job>}[$window]))) > 0 or on ()
                  round(sum(increase(fedcore_updates_rejected_total{<job>}[$window])))
            - title: Coordinator memory
              style: lines
              description: >-
                Resident memory of the coordinator. Good: constant after the first rounds, and below the pod's limit.
              defaults: {unit: bytes, custom: {fillOpacity: 10}}
              queries:
                resident: max(process_resident_memory_bytes{<job>})

  fedcore-workers:
    title: FedCore / Workers
    description: The workers of one federated job. In a job of more than 200 workers, only 50 to 60 have their own series; ranges are over all.
    variables:
      <<: *of-job
      worker: {label: Worker, query: "label_values(fedcore_worker_up{<job>}, worker)", several: true}
    annotations: *marks
    rows:
      - height: 12
        panels:
          - - title: Workers shown
              style: number
              width: 4
              description: >-
                Number of workers with their own series. Good: all workers, or 50 to 60 in a job of more than 200. A finished job shows its last
                value.
              defaults: {decimals: 0}
              queries:
                "": count(<seen> == scalar(max(<seen>)))
            - title: Workers not shown
              style: number
              width: 4
              description: >-
                Number of workers without their own series, which are left out in large jobs. Good: 0 in a job of up to 200 workers.
              defaults: {decimals: 0}
              queries:
                "": max(last_over_time(fedcore_worker_series_dropped{<job>}[$__range]) <newest>)
            - title: Longest silence
              style: number
              width: 4
              description: >-
                Longest time since a live worker was last heard from. Good: about the heartbeat interval. After three intervals, a worker counts
                as lost. A finished job shows its last value.
              defaults: {unit: s, thresholds: {mode: absolute, steps: [{value: null, color: green}, {value: 15, color: orange}]}}
              queries:
                "": >-
                  last_over_time((max(time() - fedcore_worker_last_seen_timestamp_seconds{<each>} and on (instance, worker)
                  fedcore_worker_up{<each>} == 1))[$__range:$__interval])
          - title: Slowest ten
            style: ranking
            width: 20
            description: >-
              Last round trip of the ten workers with the highest mean in the time range. Good: lines close together. A worker far above the
              others delays the quorum or is late.
            defaults: {unit: s, custom: {lineInterpolation: stepAfter}}
            options: {legend: {calcs: [mean, max], sortBy: Mean}}
            queries:
              "{{worker}}": >-
                max by (worker) (fedcore_worker_last_round_trip_seconds{<each>}) and on (worker) topk(10, max by (worker)
                (avg_over_time(fedcore_worker_last_round_trip_seconds{<each>}[$__range] @ end())))
      - height: 8
        panels:
          - title: Round trip, spread
            style: lines
            description: >-
              Median and range of all workers' last round trips. Good: a narrow range. If it is wide, the workload policy balanced may
              shorten the rounds.
            defaults: {unit: s, custom: {lineInterpolation: stepAfter}}
            overrides:
              slowest: {custom.fillBelowTo: fastest, custom.fillOpacity: 15, color: blue}
              fastest: {custom.fillOpacity: 0, color: blue}
              median: {custom.fillOpacity: 0, color: green}
            queries:
              "{{rank}}": max by (rank) (fedcore_last_round_trip_seconds{<job>})
          - title: Stragglers per round
            style: lines
            description: >-
              Mean number of live participants without an accepted update. Good: close to 0. If the number is constant, the same workers are
              always late.
            defaults: {custom: {fillOpacity: 10}}
            colors: {stragglers: orange}
            queries:
              stragglers: sum(rate(fedcore_stragglers_total{<job>}[$window])) / (sum(rate(fedcore_rounds_total{<job>}[$window])) > 0)
          - title: 'Late updates: rounds behind'
            style: lines
            description: >-
              Age of late updates in rounds. Good: no line, or at most 1. 0: the next round had not started yet. Higher values: a worker
              trains for rounds that ended long ago.
            colors: {p95: red, mean: orange}
            queries:
              p95: ceil(histogram_quantile(0.95, sum by (le) (rate(fedcore_update_staleness_rounds_bucket{<job>}[$window]))))
              mean: >-
                sum(rate(fedcore_update_staleness_rounds_sum{<job>}[$window])) /
                (sum(rate(fedcore_update_staleness_rounds_count{<job>}[$window])) > 0)
      - height: 8
        panels:
          - title: Epochs assigned, spread
            style: lines
            description: >-
              Median and range from p10 to p90 of the epochs per task, estimated from histogram buckets. Good: it settles. A wide range
              means that the policy has found fast and slow workers.
            overrides:
              p90: {custom.fillBelowTo: p10, custom.fillOpacity: 15, color: blue}
              p10: {custom.fillOpacity: 0, color: blue}
              p50: {custom.fillOpacity: 0, color: green}
            queries:
              p10: histogram_quantile(0.1, sum by (le) (rate(fedcore_assigned_epochs_bucket{<job>}[$window])))
              p50: histogram_quantile(0.5, sum by (le) (rate(fedcore_assigned_epochs_bucket{<job>}[$window])))
              p90: histogram_quantile(0.9, sum by (le) (rate(fedcore_assigned_epochs_bucket{<job>}[$window])))
          - title: Workload adjustments, per minute
            style: lines
            description: >-
              Number of changes by the workload policy. Good: increases and decreases are in balance, as it follows the speeds. The policy
              fixed makes none.
            colors: {increase: green, decrease: orange}
            queries:
              "{{direction}}": 60 * sum by (direction) (rate(fedcore_workload_adjustments_total{<job>}[$window]))
          - title: Registrations and losses
            style: lines
            description: >-
              Number of events within the window. New: the start of the job or a scale-up. Restart: a new process of a worker. Reconnect:
              the same process after a broken connection. Lost: three missed heartbeats. Good: only new ones, at the start.
            defaults: {decimals: 0}
            colors: {new: green, restart: orange, reconnect: blue, lost: red}
            queries:
              "{{kind}}": round(sum by (kind) (increase(fedcore_worker_registrations_total{<job>}[$window])))
              lost: round(sum(increase(fedcore_workers_lost_total{<job>}[$window])))
      - height: 12
        panels:
          - title: Epochs assigned now
            style: bars
            width: 8
            description: >-
              The twelve workers with the most epochs per task. Good: with the policy balanced, fast workers have more than slow ones.
            queries:
              "{{worker}}": >-
                topk(12, max by (worker) (last_over_time(fedcore_worker_assigned_epochs{<each>}[$__range]) <newest>) and <seen> ==
                scalar(max(<seen>)))
          - title: Workers
            style: table
            width: 16
            description: >-
              Current state of each worker, or the last one in a finished job. Gone: lost or stopped. Good: live, with a last round close to
              the current one and a round trip similar to the others'.
            options: {sortBy: [{displayName: Worker, desc: false}]}
            overrides:
              State:
                mappings: [{type: value, options: {"0": {text: gone, color: red}, "1": {text: live, color: green}}}]
                custom.cellOptions: {type: color-text}
                custom.width: 90
              Round trip: {unit: s, custom.width: 120}
              Epochs: {decimals: 1, custom.width: 100}
              Samples: {custom.width: 120}
              Last round: {custom.width: 120}
              Last seen: {unit: dateTimeFromNow, custom.width: 170}
            labels: {worker: Worker}
            queries:
              State: max by (worker) (last_over_time(fedcore_worker_up{<each>}[$__range]) <newest>) * (<seen> == bool scalar(max(<seen>)))
              Round trip: max by (worker) (last_over_time(fedcore_worker_last_round_trip_seconds{<each>}[$__range]) <newest>)
              Epochs: max by (worker) (last_over_time(fedcore_worker_assigned_epochs{<each>}[$__range]) <newest>)
              Samples: max by (worker) (last_over_time(fedcore_worker_samples{<each>}[$__range]) <newest>)
              Last round: max by (worker) (last_over_time(fedcore_worker_last_accepted_round{<each>}[$__range]) <newest>)
              Last seen: 1000 * max by (worker) (last_over_time(fedcore_worker_last_seen_timestamp_seconds{<each>}[$__range]) <newest>)
      - height: 12
        panels:
          - title: Participation
            style: table
            description: >-
              Each worker's part in the model so far, and how it has spent the rounds that it was selected for. Transfer includes
              evaluation. Good: it has counted in all of them, and most of its time is training.
            options: {sortBy: [{displayName: Worker, desc: false}]}
            overrides:
              Data: {unit: percentunit, decimals: 1}
              Rounds counted: {unit: percentunit, decimals: 0}
              Epochs counted: {decimals: 1}
              Training: {unit: s}
              Transfer: {unit: s}
              Waiting: {unit: s}
              Missed: {unit: s}
            labels: {worker: Worker}
            queries:
              Data: max by (worker) (last_over_time(fedcore_worker_data_ratio{<each>}[$__range]) <newest>)
              Rounds counted: max by (worker) (last_over_time(fedcore_worker_counted_ratio{<each>}[$__range]) <newest>)
              Epochs counted: max by (worker) (last_over_time(fedcore_worker_counted_epochs{<each>}[$__range]) <newest>)
              Training: max by (worker) (last_over_time(fedcore_worker_spent_seconds{<each>, activity="training"}[$__range]) <newest>)
              Transfer: max by (worker) (last_over_time(fedcore_worker_spent_seconds{<each>, activity="transfer"}[$__range]) <newest>)
              Waiting: max by (worker) (last_over_time(fedcore_worker_spent_seconds{<each>, activity="waiting"}[$__range]) <newest>)
              Missed: max by (worker) (last_over_time(fedcore_worker_spent_seconds{<each>, activity="missed"}[$__range]) <newest>)
