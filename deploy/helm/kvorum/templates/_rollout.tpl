{{- define "kvorum.gracePeriod" -}}
{{- .Values.terminationGracePeriodSeconds | int -}}
{{- end -}}

{{/*
Fails if the upgrade would stop a ready pod while another is down. The controller goes from the highest ordinal to the
lowest, and waits only for those that it has passed. So unready pods at the top, as after a broken image, are safe.
*/}}
{{- define "kvorum.checkRollout" -}}
{{- $installed := include "kvorum.installed" . | fromJson -}}
{{- $checksum := dig "metadata" "annotations" "kvorum/template-checksum" "" $installed -}}
{{- $restarts := ne $checksum (include "kvorum.server" . | sha256sum) -}}
{{- $pods := int ($installed.spec).replicas -}}
{{- if and $restarts (lt (int ($installed.status).readyReplicas) $pods) (ne (toString .Values.rolloutCheck) "never") -}}
  {{- $unready := "" -}}
  {{- range until (int (min $pods .Values.servers)) -}}
    {{- $name := printf "%s-%d" (include "kvorum.name" $) . -}}
    {{- $isReady := false -}}
    {{- range lookup "v1" "Pod" $.Release.Namespace $name | dig "status" "conditions" list -}}
      {{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) -}}
    {{- end -}}
    {{- if not $isReady -}}
      {{- $unready = $name -}}
    {{- else if $unready -}}
      {{- fail (printf "pod %s is not ready, so restarting the others could stop a majority. Repair it first, or accept that with --set rolloutCheck=never" $unready) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/*
Not empty if the Service targets the endpoint. Once it does, it stays there: the plain clients of a cluster that was
converted from standalone mode could not follow the redirects of a base port.
*/}}
{{- define "kvorum.targetsEndpoint" -}}
{{- if eq .Values.cluster.mode "standalone" }}yes{{ end -}}
{{- range include "kvorum.installed" . | fromJson | dig "spec" "template" "spec" "containers" list -}}
  {{- range .ports }}{{ if and (eq .name "redis") (eq (int .containerPort) 6379) }}yes{{ end }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* One warning for each changed value under `cluster`. */}}
{{- define "kvorum.clusterChanges" -}}
{{- range include "kvorum.installed" . | fromJson | dig "spec" "template" "spec" "containers" list -}}
  {{- $old := dict -}}
  {{- range .env }}{{ $_ := set $old .name .value }}{{ end -}}
  {{- $new := dict -}}
  {{- range include "kvorum.settings" $ | fromYamlArray }}{{ $_ := set $new .name .value }}{{ end -}}
  {{- $_ := set $old "mode" (ternary "cluster" "standalone" (hasKey $old "KVORUM_BOOTSTRAP_SHARDS")) -}}
  {{- $_ := set $new "mode" $.Values.cluster.mode -}}
  {{- $ofMode := ternary " The Service keeps targeting the endpoint. Use `kvorum cluster convert`." " The Service now targets the endpoint." (eq $old.mode "standalone") -}}
  {{- $variables := dict "mode" "mode" "shards" "KVORUM_BOOTSTRAP_SHARDS" "replicas" "KVORUM_BOOTSTRAP_REPLICAS" "durability" "KVORUM_BOOTSTRAP_DURABILITY" -}}
  {{- $remedies := dict "mode" $ofMode "shards" " Use `kvorum cluster add-shard` or `remove-shard`." "replicas" " Use `kvorum cluster replicas`." -}}
  {{- range $name, $variable := $variables -}}
    {{- if and (get $old $variable) (get $new $variable) (ne (get $old $variable) (get $new $variable)) }}
WARNING: cluster.{{ $name }} was {{ get $old $variable }}; changing it does not change the running cluster.{{ get $remedies $name }}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
