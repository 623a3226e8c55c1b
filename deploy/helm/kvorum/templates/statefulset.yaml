{{- if lt (int .Values.servers) (int .Values.cluster.replicas) }}
  {{- fail "servers must be at least cluster.replicas" }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "kvorum.name" . }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "kvorum.name" . }}-servers
  replicas: {{ .Values.servers }}
  # Readiness requires a quorum, so the pods must start in parallel. Updates still roll one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "kvorum.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kvorum.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        {{- range $level, $label := dict "zones" "topology.kubernetes.io/zone" "nodes" "kubernetes.io/hostname" }}
        - topologyKey: {{ $label }}
          maxSkew: 1
          whenUnsatisfiable: {{ get $.Values.spread $level }}
          # Otherwise a tainted node, such as a control plane node, would limit all others to one pod.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{- include "kvorum.selector" $ | nindent 14 }}
        {{- end }}
      {{- range $field, $value := pick .Values "priorityClassName" "nodeSelector" "tolerations" "affinity" }}
      {{- if $value }}
      {{ $field }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      containers:
        - name: kvorum
          image: "{{ required "set image.repository to an image that you have built" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env: {{- include "kvorum.settings" . | nindent 12 }}
          ports:
            # In cluster mode, the base port redirects clients to the ports of the other shards.
            - {name: redis, containerPort: {{ ternary 6379 7100 (eq .Values.cluster.mode "standalone") }}}
            {{- if and (.Values.endpoint).enabled (eq .Values.cluster.mode "cluster") }}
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
            {{- if $needsCertificate }}
            exec: {command: [kvorum, healthcheck, --ready]}
            {{- else }}
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            {{- end }}
            periodSeconds: 3
            timeoutSeconds: 3
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /etc/kvorum/secret, readOnly: true}
            {{- if .Values.tls.existingSecret }}
            - {name: tls, mountPath: /etc/kvorum/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: secret
          secret:
            secretName: {{ include "kvorum.secret" . | quote }}
            items: [{key: cluster-secret, path: cluster-secret}]
            defaultMode: 0440
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size | quote }}}
