{{/* The pod fields that servers and Jobs share. */}}
{{- define "kvorum.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- range $field := list "runAsUser" "runAsGroup" "fsGroup" }}
  {{- $id := dig $field 10001 ($.Values.podUser | default dict) | include "kvorum.text" }}
  {{- if ne $id "auto" }}
  {{ $field }}: {{ $id }}
  {{- end }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- range $field, $value := pick .Values "priorityClassName" "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end -}}

{{/* The pod fields of a Job. The servers' anti-affinity could exclude every node, so only node affinity applies. */}}
{{- define "kvorum.jobPod" -}}
{{ include "kvorum.pod" . }}
restartPolicy: Never
{{- with (.Values.affinity | default dict).nodeAffinity }}
affinity: {nodeAffinity: {{ toJson . }}}
{{- end }}
{{- end -}}

{{/* The container fields that servers and Jobs share. */}}
{{- define "kvorum.container" -}}
{{- $repository := required "set image.repository to an image that you have built" .Values.image.repository -}}
image: "{{ $repository }}:{{ include "kvorum.text" (.Values.image.tag | default .Chart.AppVersion) }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
env: {{- include "kvorum.settings" . | nindent 2 }}
{{- with .Values.extraEnvFrom }}
envFrom: {{ toJson . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* All mounts except the data volume. */}}
{{- define "kvorum.mounts" -}}
- {name: secret, mountPath: /etc/kvorum/secret, readOnly: true}
{{- if .Values.tls.existingSecret }}
- {name: tls, mountPath: /etc/kvorum/tls, readOnly: true}
{{- end }}
{{- if .Values.backup.existingClaim }}
- {name: backups, mountPath: /backups}
{{- end }}
{{- range .Values.extraVolumeMounts | default list }}
- {{ toJson . }}
{{- end }}
{{- end -}}

{{- define "kvorum.volumes" -}}
- name: secret
  secret:
    secretName: {{ include "kvorum.secret" . | quote }}
    items: [{key: cluster-secret, path: cluster-secret}]
    defaultMode: 0440
{{- with .Values.tls.existingSecret }}
- name: tls
  secret: {secretName: {{ quote . }}, defaultMode: 0440}
{{- end }}
{{- with .Values.backup.existingClaim }}
- name: backups
  persistentVolumeClaim: {claimName: {{ quote . }}}
{{- end }}
{{- range .Values.extraVolumes | default list }}
- {{ toJson . }}
{{- end }}
{{- end -}}

{{/* The spec of a data volume claim. It is immutable: the same values must give the same result in every chart version. */}}
{{- define "kvorum.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ .Values.persistence.size | quote }}}
{{- end -}}
