# Mounts the checkpoint volume of a finished job, so that you can copy the model from it without `kubectl fedjob report`.
# Do not use it while the job runs.
apiVersion: v1
kind: Pod
metadata:
  name: results
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: results
      image: public.ecr.aws/docker/library/python:3.14-slim      # any image with sleep and tar
      command: [sleep, "3600"]
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: results, mountPath: /results, readOnly: true}
  volumes:
    - name: results
      persistentVolumeClaim: {claimName: my-claim, readOnly: true}   # status.checkpointClaim of the job
