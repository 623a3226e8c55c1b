{{- include "kvorum.validate" . }}
{{- if not .Values.recovery.from }}
{{- include "kvorum.checkRollout" . }}
{{- /* `helm template` prints no notes, so the warnings are also comments. */}}
{{- include "kvorum.warnings" . | replace "\n" "\n# " }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "kvorum.name" . }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  annotations:
    kvorum/retired-claims: {{ include "kvorum.retiredClaims" . | quote }}
    kvorum/template-checksum: {{ include "kvorum.server" . | sha256sum | quote }}
spec:
  serviceName: {{ include "kvorum.name" . }}-servers
  replicas: {{ .Values.servers }}
  # Readiness requires a quorum, so the pods must start in parallel. Updates still roll one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "kvorum.selector" . | nindent 6 }}
  template: {{- include "kvorum.server" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec: {{- include "kvorum.claim" . | nindent 8 }}
{{- end }}
