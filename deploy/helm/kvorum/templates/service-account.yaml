{{- if .Values.serviceAccount.create -}}
# An identity for object storage. Kvorum does not use the Kubernetes API, so it has no role.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "kvorum.serviceAccount" . | quote }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  annotations: {{ toJson (.Values.serviceAccount.annotations | default dict) }}
automountServiceAccountToken: false
{{- end }}
