{{- if .Values.recovery.from }}
{{- $name := include "kvorum.name" . }}
{{- $into := int .Values.recovery.into }}
{{- if include "kvorum.installed" . | fromJson }}
  {{- fail "recovery.from requires stopped servers; run `helm uninstall` first, which keeps the volumes" }}
{{- else if ge $into (int .Values.cluster.replicas) }}
  {{- fail "recovery.into must be below cluster.replicas, so that the other servers find the new cluster" }}
{{- else if has (toString $into) (toStrings .Values.recovery.from) }}
  {{- fail "recovery.into needs a new volume, so it cannot be in recovery.from" }}
{{- end }}
# The volume of the new cluster's first server. The StatefulSet finds it by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-{{ $into }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "kvorum.claim" . | nindent 2 }}
---
# Disaster recovery. It runs instead of the servers, and does not modify the surviving data.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-recovery
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "kvorum.jobLabels" . | nindent 8 }}
    spec:
      {{- include "kvorum.jobPod" . | nindent 6 }}
      {{- with include "kvorum.serviceAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - name: recover
          {{- include "kvorum.container" . | nindent 10 }}
          args:
            - cluster
            - recover
            {{- range .Values.recovery.from }}
            - --data=/survivors/{{ . }}
            {{- end }}
            {{- range .Values.recovery.flags }}
            - {{ quote . }}
            {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- range .Values.recovery.from }}
            - {name: survivor-{{ . }}, mountPath: /survivors/{{ . }}}
            {{- end }}
            {{- include "kvorum.mounts" . | nindent 12 }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}-{{ $into }}}
        {{- range .Values.recovery.from }}
        - name: survivor-{{ . }}
          persistentVolumeClaim: {claimName: data-{{ $name }}-{{ . }}}
        {{- end }}
        {{- include "kvorum.volumes" . | nindent 8 }}
{{- end }}
