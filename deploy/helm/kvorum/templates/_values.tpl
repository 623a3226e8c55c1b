{{/* A scalar as text. Helm reads numbers as floats, which `toString` would print with an exponent. */}}
{{- define "kvorum.text" -}}
{{- if kindIs "string" . }}{{ . }}{{ else if not (kindIs "invalid" .) }}{{ toJson . }}{{ end -}}
{{- end -}}

{{/* Rejects combinations of values that the schema cannot describe. */}}
{{- define "kvorum.validate" -}}
{{- if lt (int .Values.servers) (int .Values.cluster.replicas) -}}
  {{- fail "servers must be at least cluster.replicas" -}}
{{- end -}}
{{- $removed := dict "leader-port" "rename it to endpoint-port" "client-threads" "remove it" "raft-threads" "remove it" -}}
{{- range $name, $_ := .Values.settings -}}
  {{- with get $removed ($name | lower | replace "_" "-") }}{{ fail (printf "settings.%s no longer exists; %s" $name .) }}{{ end -}}
{{- end -}}
{{- $backup := .Values.backup -}}
{{- if and $backup.log (not $backup.to) -}}
  {{- fail "backup.log requires backup.to" -}}
{{- end -}}
{{- if and $backup.standby (not $backup.restoreFrom) -}}
  {{- fail "backup.standby requires backup.restoreFrom" -}}
{{- end -}}
{{- range $name, $location := pick $backup "to" "restoreFrom" -}}
  {{- if hasPrefix "/" (toString $location) -}}
    {{- $isMounted := false -}}
    {{- range include "kvorum.mounts" $ | fromYamlArray -}}
      {{- $isMounted = or $isMounted (hasPrefix (printf "%s/" (clean .mountPath)) (printf "%s/" (clean $location))) -}}
    {{- end -}}
    {{- if not $isMounted -}}
      {{- fail (printf "backup.%s: %s is not on a shared volume; set backup.existingClaim, which is mounted at /backups, or extraVolumeMounts" $name $location) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
