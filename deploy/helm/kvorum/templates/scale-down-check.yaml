{{- $installed := include "kvorum.installed" . | fromJson }}
{{- $mode := .Values.scaleDownCheck }}
{{- $shrinks := lt (int .Values.servers) (int ($installed.spec).replicas) }}
{{- if or (eq $mode "always") (and (eq $mode "auto") $shrinks) }}
# Stops the upgrade if it would delete the pod of a cluster member. It changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "kvorum.name" . }}-scale-down
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade{{ if eq $mode "always" }},pre-rollback{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels: {{- include "kvorum.jobLabels" . | nindent 8 }}
    spec:
      {{- include "kvorum.jobPod" . | nindent 6 }}
      {{- /* An account that this upgrade adds does not exist yet. */}}
      {{- with ternary (include "kvorum.serviceAccount" .) (dig "spec" "template" "spec" "serviceAccountName" "" $installed) (empty $installed) }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - name: check
          {{- include "kvorum.container" . | nindent 10 }}
          args: [cluster, check-scale-down, --keep, {{ include "kvorum.peers" (list . .Values.servers) | quote }}]
          resources:
            requests: {cpu: 50m, memory: 256Mi}
            limits: {cpu: "1", memory: 256Mi}
          volumeMounts: {{- include "kvorum.mounts" . | nindent 12 }}
      volumes: {{- include "kvorum.volumes" . | nindent 8 }}
{{- end }}
