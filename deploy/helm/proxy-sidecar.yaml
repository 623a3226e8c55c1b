# An application with `kvorum proxy` as its sidecar, for a release named `kvorum` in the same namespace.
# Replace both images. The application connects to 127.0.0.1:6379 with its usual password.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  selector:
    matchLabels: {app: app}
  template:
    metadata:
      labels: {app: app}
    spec:
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: kvorum-proxy
          image: REGISTRY/kvorum:0.5.0
          # A native sidecar starts before the application and stops after it.
          restartPolicy: Always
          args:
            - proxy
            - --seeds=kvorum-servers
            # Only the HTTP port listens on the pod's address, for probes and metrics.
            - --http-bind=0.0.0.0
          ports:
            - {name: proxy-http, containerPort: 6478}
          startupProbe:
            httpGet: {path: /readyz, port: 6478}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /healthz, port: 6478}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: app
          image: REGISTRY/app
          env:
            - {name: REDIS_URL, value: "redis://127.0.0.1:6379"}
            - name: REDIS_PASSWORD
              valueFrom: {secretKeyRef: {name: kvorum, key: password}}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
