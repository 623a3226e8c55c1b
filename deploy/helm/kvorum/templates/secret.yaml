{{- if not .Values.existingSecret }}
{{- /* An upgrade keeps the values of the installed Secret. */}}
{{- $installed := (lookup "v1" "Secret" .Release.Namespace (include "kvorum.name" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "kvorum.name" . }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and their data requires this password.
    helm.sh/resource-policy: keep
data:
  password: {{ .Values.password | toString | b64enc | default (get $installed "password") | default (randAlphaNum 32 | b64enc) | quote }}
  cluster-secret: {{ get $installed "cluster-secret" | default (randBytes 32 | sha256sum | b64enc) | quote }}
{{- end }}
