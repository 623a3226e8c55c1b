{{/* The server's settings, as variables. None depends on the number of servers, so growing restarts no pod. */}}
{{- define "kvorum.settings" -}}
{{- $cluster := .Values.cluster -}}
{{- $settings := dict
  "announce-host" (printf "$(POD_NAME).%s" (include "kvorum.domain" .))
  "seeds" (include "kvorum.peers" (list . $cluster.replicas))
  "bootstrap" $cluster.mode
  "bootstrap-replicas" $cluster.replicas
  "bootstrap-durability" $cluster.durability
  "cluster-secret-file" "/etc/kvorum/secret/cluster-secret"
  "zone" "$(POD_ZONE)"
  "shutdown-quorum-wait" (max 0 (sub (include "kvorum.gracePeriod" .) 30))
-}}
{{- if or (include "kvorum.targetsEndpoint" .) .Values.endpoint.enabled -}}
  {{- $_ := set $settings "endpoint-port" 6379 -}}
{{- end -}}
{{- if eq $cluster.mode "cluster" -}}
  {{- $_ := set $settings "bootstrap-shards" $cluster.shards -}}
{{- end -}}
{{- if .Values.tls.existingSecret -}}
  {{- $_ := set $settings "tls" .Values.tls.mode -}}
  {{- $_ := set $settings "tls-cert-file" "/etc/kvorum/tls/tls.crt" -}}
  {{- $_ := set $settings "tls-key-file" "/etc/kvorum/tls/tls.key" -}}
{{- end -}}
{{- if .Values.backup.to -}}
  {{- range $name, $value := pick .Values.backup "to" "interval" "keep" "log" -}}
    {{- if $value }}{{ $_ := set $settings (printf "backup-%s" $name) $value }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- with .Values.backup.restoreFrom -}}
  {{- $_ := set $settings "restore-from" . -}}
{{- end -}}
{{- if .Values.backup.standby -}}
  {{- $_ := set $settings "standby" true -}}
{{- end -}}
{{- range $name, $value := .Values.settings -}}
  {{- $_ := set $settings ($name | lower | replace "_" "-") $value -}}
{{- end -}}
- name: POD_NAME
  {{- if .Values.recovery.from }}
  value: {{ include "kvorum.name" . }}-{{ int .Values.recovery.into }}
  {{- else }}
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
  {{- end }}
# Kubernetes copies this label from the node, if it has the feature PodTopologyLabelsAdmission. Otherwise it is empty.
- name: POD_ZONE
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
- name: KVORUM_REQUIREPASS
  valueFrom: {secretKeyRef: {name: {{ include "kvorum.secret" . | quote }}, key: password}}
{{- $taken := list "POD_NAME" "POD_ZONE" "KVORUM_REQUIREPASS" }}
{{- if not (hasKey $settings "node-name") }}
- name: KVORUM_NODE_NAME
  valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
{{- end }}
{{- /* A setting can refer only to variables that precede it. */}}
{{- range .Values.extraEnv | default list }}
{{- if .valueFrom }}
- name: {{ quote .name }}
  valueFrom: {{ toJson .valueFrom }}
{{- end }}
{{- end }}
{{- range $name, $value := $settings }}
{{- $variable := printf "KVORUM_%s" ($name | upper | replace "-" "_") }}
{{- $taken = append $taken $variable }}
- name: {{ $variable }}
  value: {{ include "kvorum.text" $value | quote }}
{{- end }}
{{- range .Values.extraEnv | default list }}
{{- if has .name $taken }}{{ fail (printf "extraEnv: the chart already sets %s" .name) }}{{ end }}
{{- if not .valueFrom }}
- name: {{ quote .name }}
  value: {{ include "kvorum.text" .value | quote }}
{{- end }}
{{- end }}
{{- end -}}
