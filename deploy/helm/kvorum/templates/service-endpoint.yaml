{{- if .Values.endpoint.enabled -}}
# The endpoints of the ready servers, through which plain clients reach all shards.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvorum.name" . }}-endpoint
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  annotations: {{ toJson (.Values.endpoint.annotations | default dict) }}
spec:
  type: {{ .Values.endpoint.type }}
  selector: {{- include "kvorum.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379, targetPort: {{ ternary "endpoint" "redis" (empty (include "kvorum.targetsEndpoint" .)) }}}
{{- end }}
