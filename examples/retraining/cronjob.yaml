# Submits the project in the ConfigMap `weekly-project` every Monday (docs/guides/retraining.md).
apiVersion: batch/v1
kind: CronJob
metadata: {name: weekly}
spec:
  schedule: "0 2 * * 1"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0                      # the operator restarts pods; a job that fails anyway is not submitted again
      template:
        metadata:
          annotations:                     # this pod waits for the job, so autoscalers should leave it alone
            karpenter.sh/do-not-disrupt: "true"
            cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
        spec:
          serviceAccountName: weekly
          restartPolicy: Never
          enableServiceLinks: false
          securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: submit
              image: fedcore-coordinator:0.1.0     # replace it with the coordinator's image in your registry
              command: [kubectl-fedjob, submit, /project, "--set=spec.task.initialWeights=job:weekly-*", --keep-jobs=2]
              resources:
                requests: {cpu: 50m, memory: 128Mi}
              securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
              volumeMounts:
                - {name: project, mountPath: /project, readOnly: true}
          volumes:
            - {name: project, configMap: {name: weekly-project}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: weekly}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: weekly}
rules:
  - {apiGroups: [fedcore.dev], resources: [federatedjobs], verbs: [create, delete, get, list, watch]}
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: weekly}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: weekly}
subjects:
  - {kind: ServiceAccount, name: weekly}
