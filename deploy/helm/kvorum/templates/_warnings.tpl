{{/* The names in values.schema.json, which templates cannot read. The keys below an empty list are not checked. */}}
{{- define "kvorum.knownValues" -}}
affinity: []
backup: [to, interval, keep, log, restoreFrom, standby, existingClaim]
cluster: []
clusterDomain: []
enabled: []
endpoint: []
existingSecret: []
extraEnv: []
extraEnvFrom: []
extraVolumeMounts: []
extraVolumes: []
global: []
image: [repository, tag, pullPolicy, pullSecrets]
nodeSelector: []
password: []
persistence: [size, storageClass]
podAnnotations: []
podLabels: []
podUser: [runAsUser, runAsGroup, fsGroup]
priorityClassName: []
recovery: [from, into, flags]
resources: []
rolloutCheck: []
scaleDownCheck: []
servers: []
service: [type, port, annotations]
serviceAccount: [create, name, annotations]
serviceMonitor: [enabled, apiVersion, labels, endpoint]
settings: []
spread: []
terminationGracePeriodSeconds: []
tls: []
tolerations: []
{{- end -}}

{{/* Names from other charts. They are not aliases: honouring them would change existing installations. */}}
{{- define "kvorum.suggestions" -}}
auth.existingSecret: existingSecret
auth.password: password
extraEnvVars: extraEnv
imagePullSecrets: image.pullSecrets
metrics.serviceMonitor: serviceMonitor
persistence.storageClassName: persistence.storageClass
podSecurityContext.runAsUser: podUser.runAsUser
replicaCount: servers
replicas: servers
{{- end -}}

{{/* One line for each unknown value. */}}
{{- define "kvorum.unknownValues" -}}
{{- $known := include "kvorum.knownValues" . | fromYaml -}}
{{- $unknown := list -}}
{{- range $name, $value := .Values -}}
  {{- $children := get $known $name | default list -}}
  {{- if and $value (kindIs "map" $value) (or $children (not (hasKey $known $name))) -}}
    {{- range keys $value | sortAlpha -}}
      {{- if not (has . $children) }}{{ $unknown = append $unknown (printf "%s.%s" $name .) }}{{ end -}}
    {{- end -}}
  {{- else if not (hasKey $known $name) -}}
    {{- $unknown = append $unknown $name -}}
  {{- end -}}
{{- end -}}
{{- $suggestions := include "kvorum.suggestions" . | fromYaml -}}
{{- range $unknown }}
WARNING: unknown value {{ quote . }} is ignored{{ with get $suggestions . }}; this chart uses {{ quote . }}{{ end }}.
{{- end -}}
{{- end -}}

{{/* All warnings, each after a line break. None contains a configured password. */}}
{{- define "kvorum.warnings" -}}
{{- include "kvorum.unknownValues" . -}}
{{- include "kvorum.clusterChanges" . -}}
{{- if eq (toString .Values.rolloutCheck) "never" }}
WARNING: rolloutCheck is never, so an upgrade can stop a majority. Set it to auto again.
{{- end -}}
{{- range $name, $_ := .Values.settings -}}
  {{- if not (has ($name | lower | replace "_" "-") ($.Files.Get "settings.txt" | replace "\r" "" | splitList "\n")) }}
WARNING: unknown setting {{ quote $name }}; the servers of this chart's version ignore it.
  {{- end -}}
{{- end -}}
{{- $password := (include "kvorum.credentials" . | fromJson).password | default "" | b64dec -}}
{{- $configured := include "kvorum.text" .Values.password -}}
{{- if .Values.existingSecret -}}
  {{- if $configured }}
WARNING: password is ignored, because existingSecret is set.
  {{- end -}}
{{- else if eq $password "<nil>" }}
WARNING: chart 0.2.0 turned a null password into a fixed, guessable one. Set a new password.
{{- else if and $configured (not (kindIs "string" .Values.password)) }}
WARNING: password is not a string, so YAML may have changed it, for example by dropping zeros. Compare it with the Secret, and quote it.
{{- end -}}
{{- if and .Values.image.tag (kindIs "float64" .Values.image.tag) }}
WARNING: image.tag is a number, and was read as {{ include "kvorum.text" .Values.image.tag | quote }}. Quote it.
{{- end -}}
{{- $settings := .Values.settings | default dict -}}
{{- if regexMatch "^/data(/|$)" (get $settings "backup-to" | toString) }}
WARNING: settings.backup-to is on the data volume, so backups are lost with it. Use backup.to.
{{- end -}}
{{- $needsLogin := has (get $settings "http-auth" | toString) (list "true" "yes" "on" "1") -}}
{{- if and .Values.serviceMonitor.enabled $needsLogin (not (.Values.serviceMonitor.endpoint).basicAuth) }}
WARNING: settings.http-auth rejects Prometheus without serviceMonitor.endpoint.basicAuth.
{{- end -}}
{{- end -}}
