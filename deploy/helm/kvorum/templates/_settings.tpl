{{/* The server's settings, as variables. None depends on the number of servers, so growing restarts no pod. */}}
{{- define "kvorum.settings" -}}
{{- $cluster := .Values.cluster -}}
{{- $seeds := list -}}
{{- range until (int $cluster.replicas) -}}
  {{- $seeds = append $seeds (printf "%s-%d.%s:7198" (include "kvorum.name" $) . (include "kvorum.domain" $)) -}}
{{- end -}}
{{- $settings := dict
  "announce-host" (printf "$(POD_NAME).%s" (include "kvorum.domain" .))
  "seeds" (join "," $seeds)
  "bootstrap" $cluster.mode
  "bootstrap-replicas" $cluster.replicas
  "bootstrap-durability" $cluster.durability
  "cluster-secret-file" "/etc/kvorum/secret/cluster-secret"
  "zone" "$(POD_ZONE)"
-}}
{{- if or (eq $cluster.mode "standalone") (.Values.endpoint).enabled -}}
  {{- /* The name of `endpoint-port` that older images understand too. */ -}}
  {{- $_ := set $settings "leader-port" 6379 -}}
{{- end -}}
{{- if eq $cluster.mode "cluster" -}}
  {{- $_ := set $settings "bootstrap-shards" $cluster.shards -}}
{{- end -}}
{{- if .Values.tls.existingSecret -}}
  {{- $_ := set $settings "tls" .Values.tls.mode -}}
  {{- $_ := set $settings "tls-cert-file" "/etc/kvorum/tls/tls.crt" -}}
  {{- $_ := set $settings "tls-key-file" "/etc/kvorum/tls/tls.key" -}}
{{- end -}}
{{- range $name, $value := .Values.settings -}}
  {{- $_ := set $settings $name $value -}}
{{- end -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
# Kubernetes copies this label from the node, if it has the feature PodTopologyLabelsAdmission. Otherwise it is empty.
- name: POD_ZONE
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
- name: KVORUM_REQUIREPASS
  valueFrom: {secretKeyRef: {name: {{ include "kvorum.secret" . | quote }}, key: password}}
{{- range $name, $value := $settings }}
- name: KVORUM_{{ $name | upper | replace "-" "_" }}
  {{- /* Without toJson, a large number would get an exponent. */}}
  value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}
{{- end }}
{{- end -}}
