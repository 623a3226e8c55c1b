{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "kvorum.name" . }}
{{- $endpoint := dict "port" "http" "path" "/metrics" "interval" "10s" }}
{{- if .Values.tls.existingSecret }}
  {{- /* Prometheus connects to IP addresses. All pods have the same certificate. */}}
  {{- $_ := set $endpoint "scheme" "https" }}
  {{- $_ := set $endpoint "tlsConfig" (dict "serverName" (printf "%s-0.%s" $name (include "kvorum.domain" .))) }}
{{- end }}
{{- $endpoint = mergeOverwrite $endpoint (.Values.serviceMonitor.endpoint | default dict) }}
{{- /* The alert rules need one job per cluster, named kvorum…, and instance names that survive a restart. */}}
{{- $relabelings := list
  (dict "action" "replace" "targetLabel" "job" "replacement" (printf "kvorum/%s/%s" .Release.Namespace .Release.Name))
  (dict "action" "replace" "targetLabel" "instance" "sourceLabels" (list "__meta_kubernetes_pod_name"))
}}
{{- $_ := set $endpoint "relabelings" (concat $relabelings ($endpoint.relabelings | default list)) }}
# Only the headless Service has the port `http`, so each pod is scraped once, ready or not.
apiVersion: {{ .Values.serviceMonitor.apiVersion | quote }}
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (include "kvorum.labels" . | fromYaml) (.Values.serviceMonitor.labels | default dict) | toJson }}
spec:
  selector:
    matchLabels: {{- include "kvorum.selector" . | nindent 6 }}
  endpoints:
    - {{ toJson $endpoint }}
{{- end }}
