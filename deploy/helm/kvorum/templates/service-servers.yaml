# Headless Service that gives each pod a DNS name. Servers must resolve each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvorum.name" . }}-servers
  labels: {{- include "kvorum.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kvorum.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 7198}
    - {name: http, port: 7199}
    - {name: sentinel, port: 26379}
