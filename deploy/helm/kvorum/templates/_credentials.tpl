{{/* The data of the Secret, as JSON. It is cached, so that all templates see the same random values. */}}
{{- define "kvorum.credentials" -}}
{{- if not (hasKey .Release "kvorumCredentials") }}{{ $_ := set .Release "kvorumCredentials" dict }}{{ end -}}
{{- $cache := .Release.kvorumCredentials -}}
{{- $name := include "kvorum.secret" . -}}
{{- if not (hasKey $cache $name) -}}
  {{- $data := pick ((lookup "v1" "Secret" .Release.Namespace $name).data | default dict) "password" "cluster-secret" -}}
  {{- if not .Values.existingSecret -}}
    {{- $installed := get $data "password" -}}
    {{- $password := include "kvorum.text" .Values.password | b64enc -}}
    {{- if and .Values.password (ne $installed $password) (eq $installed (.Values.password | toString | b64enc)) -}}
      {{- fail "password is a number that was installed in exponent notation; copy it from the Secret into your values, in quotes" -}}
    {{- end -}}
    {{- $_ := set $data "password" (coalesce $password $installed (randAlphaNum 32 | b64enc)) -}}
    {{- $_ := set $data "cluster-secret" (get $data "cluster-secret" | default (randBytes 32 | sha256sum | b64enc)) -}}
  {{- end -}}
  {{- $_ := set $cache $name $data -}}
{{- end -}}
{{- get $cache $name | toJson -}}
{{- end -}}
