{{/* The name of the StatefulSet and of the Service for clients. Kubernetes appends up to 11 characters, and allows 63. */}}
{{- define "kvorum.name" -}}
{{- ternary .Release.Name (printf "%s-kvorum" .Release.Name) (contains "kvorum" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{/* The domain in which each pod has its name. */}}
{{- define "kvorum.domain" -}}
{{ include "kvorum.name" . }}-servers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "kvorum.secret" -}}
{{ .Values.existingSecret | default (include "kvorum.name" .) }}
{{- end -}}

{{- define "kvorum.selector" -}}
app.kubernetes.io/name: kvorum
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "kvorum.labels" -}}
{{ include "kvorum.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}
