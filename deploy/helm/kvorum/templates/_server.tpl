{{/* The pod template of the servers. Any change to it restarts them. */}}
{{- define "kvorum.server" -}}
metadata:
  labels:
    {{- include "kvorum.selector" . | nindent 4 }}
    {{- with .Values.podLabels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations:
    # A new password restarts the pods. The hash includes the cluster secret, so it does not help to guess the password.
    kvorum/credentials-checksum: {{ include "kvorum.credentials" . | sha256sum | quote }}
    {{- with .Values.podAnnotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- include "kvorum.pod" . | nindent 2 }}
  {{- with include "kvorum.serviceAccount" . }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  terminationGracePeriodSeconds: {{ include "kvorum.gracePeriod" . }}
  topologySpreadConstraints:
    {{- range $level, $label := dict "zones" "topology.kubernetes.io/zone" "nodes" "kubernetes.io/hostname" }}
    - topologyKey: {{ $label }}
      maxSkew: 1
      whenUnsatisfiable: {{ get $.Values.spread $level }}
      # Otherwise a tainted node, such as a control plane node, would limit all others to one pod.
      nodeTaintsPolicy: Honor
      labelSelector:
        matchLabels: {{- include "kvorum.selector" $ | nindent 10 }}
    {{- end }}
  {{- with .Values.affinity }}
  affinity: {{ toJson . }}
  {{- end }}
  containers:
    - name: kvorum
      {{- include "kvorum.container" . | nindent 6 }}
      ports:
        # In cluster mode, the base port redirects clients to the ports of the other shards.
        - {name: redis, containerPort: {{ ternary 7100 6379 (empty (include "kvorum.targetsEndpoint" .)) }}}
        {{- if and .Values.endpoint.enabled (not (include "kvorum.targetsEndpoint" .)) }}
        - {name: endpoint, containerPort: 6379}
        {{- end }}
        - {name: peer, containerPort: 7198}
        - {name: http, containerPort: 7199}
        - {name: sentinel, containerPort: 26379}
      # Allow 15 minutes for replaying the write-ahead log.
      startupProbe:
        tcpSocket: {port: http}
        periodSeconds: 2
        failureThreshold: 450
      {{- /* The kubelet has no client certificate, and does not check that of the server. */}}
      {{- $needsCertificate := or (hasKey .Values.settings "tls-ca-cert-file") (hasKey .Values.settings "tls-ca-cert-dir") }}
      {{- $scheme := ternary "HTTP" "HTTPS" (empty .Values.tls.existingSecret) }}
      # Checks only that the process responds, because a restart cannot restore a lost quorum.
      livenessProbe:
        {{- if $needsCertificate }}
        tcpSocket: {port: http}
        {{- else }}
        httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
        {{- end }}
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        {{- /* Unready standby pods would block `--wait` and rolling upgrades. */}}
        {{- $isStandby := .Values.backup.standby }}
        {{- if $needsCertificate }}
        exec: {command: [kvorum, healthcheck, --ready{{ if $isStandby }}, --or-standby{{ end }}]}
        {{- else }}
        httpGet: {path: "/readyz{{ if $isStandby }}?or-standby{{ end }}", port: http, scheme: {{ $scheme }}}
        {{- end }}
        periodSeconds: 3
        timeoutSeconds: 3
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /data}
        {{- include "kvorum.mounts" . | nindent 8 }}
  volumes: {{- include "kvorum.volumes" . | nindent 4 }}
{{- end -}}
